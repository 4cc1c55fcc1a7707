"""Tests of a lab host's own disk: its faults, their limits, and its release."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from tests.e2e.test_lab_faults import WAIT_S
from tests.e2e.test_lab_power import shell
from tests.support.faults import state_disk
from tests.support.waiting import eventually

from swarmnet.cli.lab.runner import SETUP_FAILED, LabConfig
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.lab import Lab, running

STATE = "/var/lib/swarmnet"
LAB_RUN = LabConfig(0, 0, ("a",), disks=("a",)).command_line()


@pytest.fixture(scope="module")
def shared_lab():
    with running(managers=0, workers=0, hosts=["a", "b", "c"], disks=["a"]) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab):
    yield shared_lab
    shared_lab.heal_disk("a")


def start_blocked_writer(lab, host, folder=STATE):
    script = f"echo $$; echo late > {folder}/late"
    writer = lab.popen(host, ["sh", "-c", script], stdout=subprocess.PIPE, text=True)
    with writer.stdout:
        status = Path(f"{lab.root()}/proc/{writer.stdout.readline().strip()}/status")
    eventually(lambda: "disk sleep" in status.read_text(), "the write blocks")
    return writer


def disk_of(lab, host):
    return Path(f"{lab.root()}{state_disk(lab.host(host))}")


@pytest.mark.parametrize(("fault", "error"), [(Lab.fill_disk, "No space"), (Lab.protect_disk, "Read-only")])
def test_writes_fail_until_heal_also_to_open_files_and_after_a_boot(lab, fault, error):
    disk = disk_of(lab, "a")
    with (disk / f"{error}.log").open("wb", buffering=0) as log:
        fault(lab, "a")
        with pytest.raises(OSError, match=r"No space|not permitted"):
            log.write(b"lost")
        with pytest.raises(OSError, match=error):
            (disk / error).write_text("lost")
        lab.power_off("a")
        lab.boot("a")
        with pytest.raises(OSError, match=error):
            (disk / error).write_text("lost")
        lab.heal_disk("a")
        log.write(b"kept")
    (disk / error).write_text("kept")
    assert (disk / f"{error}.log").read_text() == "kept"


def test_freeze_blocks_another_host_that_mounts_the_disk_until_heal(lab):
    shell(lab, "b", f"mount {shell(lab, 'a', f'findmnt -nt ext4 -o SOURCE {STATE}').strip()} /mnt")
    lab.freeze_disk("a")
    writer = start_blocked_writer(lab, "b", "/mnt")
    shell(lab, "b", f"touch {STATE}/unaffected")
    lab.heal_disk("a")
    assert writer.wait(WAIT_S) == 0


def test_frozen_host_refuses_shutdown_and_other_faults_and_thaws_at_a_power_cut(lab):
    lab.freeze_disk("a")
    writer = start_blocked_writer(lab, "a")
    for refused in (lab.shutdown, lab.fill_disk, lab.protect_disk):
        with pytest.raises(FailedPrecondition, match="is frozen"):
            refused("a")
    lab.power_off("a")
    writer.wait(WAIT_S)
    lab.boot("a")
    shell(lab, "a", f"touch {STATE}/thawed")


def test_faults_spare_other_file_systems(lab):
    for fault in (lab.fill_disk, lab.freeze_disk, lab.protect_disk):
        with pytest.raises(FailedPrecondition, match="no disk of its own"):
            fault("b")
    shell(lab, "a", f"cd {STATE}; mkdir sub; mount -t tmpfs -o size=1m sub sub; ln -s /run/swarmnet link")
    lab.protect_disk("a")
    shell(lab, "a", f"touch {STATE}/sub/file {STATE}/link/file")
    lab.heal_disk("a")
    shell(lab, "a", f"mount -t tmpfs -o size=1m other {STATE}")
    with pytest.raises(FailedPrecondition, match="another file system"):
        lab.protect_disk("a")
    lab.fill_disk("a")
    shell(lab, "a", f"echo room > {STATE}/file; umount {STATE}")


def test_attach_reboots_a_busy_host_and_keeps_its_files(lab):
    shell(lab, "c", f"echo kept > {STATE}/file; sleep 600 > /dev/null 2>&1 &")
    boot_id = shell(lab, "c", "cat /proc/sys/kernel/random/boot_id")
    argv = lab.on_bridge(["swarmnet", "lab", "disk", "c", "attach"])
    subprocess.run(argv, env=os.environ | lab.environment(), check=True)
    assert shell(lab, "c", "cat /proc/sys/kernel/random/boot_id") != boot_id
    assert shell(lab, "c", f"cat {STATE}/*; stat -c %a {STATE}").split() == ["kept", "700"]
    with pytest.raises(FailedPrecondition, match="already attached"):
        lab.attach_disk("c")


@pytest.mark.parametrize("ending", ["exit", "SIGKILL"])
def test_frozen_disk_is_released_when_the_lab_ends(ending, tmp_path):
    argv = [*LAB_RUN, f"--logs={tmp_path}", "--", "sh", "-c", 'echo "$SWARMNET_LAB"; cat']
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(argv, text=True, start_new_session=True, **pipes) as process:
        lab = Lab.load(process.stdout.readline().strip())
        device = disk_of(lab, "a").stat().st_dev
        binding = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop")
        inode = binding.stat().st_ino  # another lab may reuse the device
        lab.freeze_disk("a")
        writer = start_blocked_writer(lab, "a")
        if ending == "SIGKILL":
            os.killpg(process.pid, signal.SIGKILL)

    def is_released():
        with suppress(FileNotFoundError):
            return binding.stat().st_ino != inode
        return True

    writer.wait(WAIT_S)
    eventually(is_released, "the loop device is free")


def test_lab_without_loop_devices_says_so():
    hidden = ["unshare", "--mount", "sh", "-ec", 'mount --bind /dev/null /dev/loop-control; exec "$@"', "sh"]
    done = subprocess.run([*hidden, *LAB_RUN, "--", "true"], capture_output=True, text=True, check=False)
    assert done.returncode == SETUP_FAILED
    assert "cannot attach the disk of a: this kernel does not let the lab" in done.stderr


def test_disk_for_an_unknown_host_is_refused():
    with pytest.raises(InvalidArgument, match="names no host"), running(disks=["w9"]):
        pass
