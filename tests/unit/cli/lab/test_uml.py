"""How user-mode-linux is started and ended, with a script in place of the kernel."""

import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab import uml
from swarmnet.core.errors import Internal, NotSupportedHere

FINISH = 'for each; do case $each in uml_dir=*) echo 3 >"${each#*=}/status";; esac; done'


@pytest.fixture
def kernel(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(uml, "_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(uml, "_SWITCH_OFF_S", 0.01)
    monkeypatch.setattr(uml.uml_registers, "_PROCESSORS", Path(os.devnull))

    def install(script):
        (tmp_path / uml.UML).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / uml.UML).chmod(0o755)

    return install


def test_kernel_that_hangs_at_power_off_is_killed(kernel, tmp_path):
    kernel(f"echo $$ >{tmp_path}/pid; {FINISH}; exec sleep infinity")
    assert uml.run(["true"], 1) == 3
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


def test_panicked_kernel_is_killed_and_its_message_reported(kernel):
    kernel("echo 'Kernel panic - not syncing: no init' >&2; exec sleep infinity")
    with pytest.raises(Internal, match="before the command finished: Kernel panic - not syncing: no init"):
        uml.run(["true"], 1)


def test_crash_of_the_kernel_leads_to_qemu(kernel):
    kernel("echo 'Kernel panic - not syncing: Kernel mode fault at addr 0x40e' >&2; exit 1")
    with pytest.raises(Internal) as raised:
        uml.run(["true"], 1)
    assert "--kernel qemu" in raised.value.hint


def test_kernel_exit_status_is_reported(kernel):
    kernel("exit 5")
    with pytest.raises(Internal, match="status 5"):
        uml.run(["true"], 1)


@pytest.mark.root
def test_guest_processes_end_when_the_launcher_is_killed(kernel):
    kernel("sleep 60 & echo up; wait")
    argv = [sys.executable, "-c", "from swarmnet.cli.lab import uml; uml.run([], 1)"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout.readline() == b"up\n"
        launcher.kill()
        assert launcher.communicate(timeout=TIMEOUT_S)[0] == b""  # a survivor would hold the pipe open


def test_refusal_says_why_each_directory_cannot_hold_the_memory(tmp_path, monkeypatch):
    with pytest.raises(NotSupportedHere, match=r"missing is not writable; .* has only \d+ MiB free"):
        uml.memory_directory([tmp_path / "missing", tmp_path], 1 << 62)


@pytest.mark.root
def test_only_the_kernels_autogroup_is_boosted(kernel):
    own = Path("/proc/self/autogroup")  # a kernel may lack autogroups
    before = own.read_text() if own.exists() else ""
    kernel(f"while [ -e {own} ] && ! grep -q 'nice -20' {own}; do :; done; {FINISH}")
    assert uml.run(["true"], 1) == 3
    assert (own.read_text() if own.exists() else "") == before


def test_kernels_get_different_cpus_while_there_are_enough(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {3, 5})
    name = uuid.uuid4().hex
    with uml.reserve_cpu(name) as first, uml.reserve_cpu(name) as second, uml.reserve_cpu(name) as third:
        assert {first, second} == {3, 5} >= {third}
