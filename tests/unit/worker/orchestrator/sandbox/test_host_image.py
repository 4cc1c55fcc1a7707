"""Tests that tasks of the image `host` can run the host's programs but not change the host."""

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.sandbox import rootfs

pytestmark = pytest.mark.extended

__all__ = ["bench", "mini", "namespace"]

_PLACES = ("/", "/etc", "/usr/bin", "/var/tmp", "/root", "/sys", "/proc/sys/kernel", "/proc/irq")
_TRY = f"""
import os
for place in {_PLACES}:
    try:
        open(f'{{place}}/swarmnet-test', 'w')
        print(place)
    except OSError:
        pass
for path in ('/proc/sys/kernel/core_pattern', '/proc/sysrq-trigger', '/etc/passwd'):
    try:
        os.close(os.open(path, os.O_WRONLY))
        print(path)
    except OSError:
        pass
"""


@pytest.mark.parametrize("user", ["", "root"])
async def test_task_cannot_write_to_the_host(bench: Bench, user: str) -> None:
    bench.start("python3", "-c", _TRY, user=user)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == ""


async def test_task_runs_as_nobody_with_private_run_and_tmp(
    bench: Bench, tmp_path_factory: pytest.TempPathFactory
) -> None:
    shown = tmp_path_factory.mktemp("of the host")
    script = "id -u; id -g; id -G; cat /etc/shadow 2>/dev/null || echo unreadable; ls -A /run /tmp"
    script += f"; touch /run/a /tmp/a; ls -d '{shown}' 2>/dev/null; echo seen >/dev/stdout"
    bench.start("sh", "-c", script)
    await bench.reached(types.TASK_STATE_COMPLETE)
    nobody = ["65534"] * 3
    assert bench.log().split() == [*nobody, "unreadable", "/run:", "/tmp:", "seen"]


@pytest.fixture
def folder() -> Iterator[Path]:
    """Create a host directory that tasks can see."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as path:
        os.chown(path, 65534, 65534)
        yield Path(path)


async def test_task_can_write_to_its_mounts(bench: Bench, folder: Path) -> None:
    mounts = [
        types.Mount(type=types.MOUNT_TYPE_BIND, source=str(folder), target=str(folder)),
        types.Mount(source="data", target="/srv"),
        types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/mnt"),
    ]
    bench.start("touch", f"{folder}/kept", "/srv/kept", "/mnt/kept", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert (folder / "kept").exists()
    assert (bench.state_dir / "volumes/data/kept").exists()


@pytest.fixture
def process_root(folder: Path) -> Iterator[Path]:
    """Return the root of a host process of the user nobody, reached through a second mount of proc."""
    (folder / "proc").mkdir()
    subprocess.run(["mount", "-t", "proc", "proc", folder / "proc"], check=True)
    with subprocess.Popen(["sleep", "infinity"], user=65534, group=65534, extra_groups=[]) as process:
        yield folder / "proc" / str(process.pid) / "root"
        process.kill()
    subprocess.run(["umount", folder / "proc"], check=True)


async def test_task_cannot_write_through_another_proc_mount(
    bench: Bench, folder: Path, process_root: Path
) -> None:
    bench.start("touch", f"{process_root}{folder}/kept")
    await bench.reached(types.TASK_STATE_FAILED)
    assert os.listdir(folder) == ["proc"]


async def test_empty_volume_is_given_to_the_tasks_user(bench: Bench) -> None:
    """The worker may have been killed just after creating the directory."""
    (bench.state_dir / "volumes/data").mkdir(parents=True)
    bench.start("touch", "/srv/kept", mounts=[types.Mount(source="data", target="/srv")])
    await bench.reached(types.TASK_STATE_COMPLETE)


async def test_exec_cannot_write_to_the_host(bench: Bench) -> None:
    bench.start("sleep", "infinity", user="root")
    await bench.reached(types.TASK_STATE_RUNNING)
    done = await bench.backend.execute(TASK, ["python3", "-c", _TRY])
    assert (done.out, done.err, done.exit_code) == (b"", b"", 0)


async def test_root_writes_to_a_resolv_conf_in_memory(bench: Bench, mini: Path) -> None:
    script = "echo >>/etc/resolv.conf; while read _ place kind _; do test $place != /etc/resolv.conf ||"
    bench.start("sh", "-c", f"{script} echo $kind; done </proc/mounts", image="mini")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "tmpfs\n"


_KEEP: Final = """
import os, sys
from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.shim.etc_watch import EtcWatch
rootfs.make_mounts_private()
os.system("mount --bind etc /etc")
rootfs.set_up_host_root([], [], {"resolv.conf": b"own"})
watch = EtcWatch(["resolv.conf"], os.open("/proc/self/mountinfo", os.O_RDONLY))
print(flush=True)
watch.wait(None)
"""
_REMOVE: Final = "rm etc/resolv.conf; ln -s ../run/elsewhere/resolv.conf etc"


@pytest.mark.parametrize("replace", ["mv new etc/resolv.conf", _REMOVE])
def test_task_keeps_its_resolv_conf_when_host_replaces_it(tmp_path: Path, replace: str) -> None:
    (tmp_path / "etc").mkdir()
    for name in ("new", "etc/resolv.conf"):
        (tmp_path / name).write_text(name)
    command = ["unshare", "--mount", "--net", sys.executable, "-c", _KEEP]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as init:
        assert init.stdout is not None
        assert init.stdout.readline()
        seen = Path(f"/proc/{init.pid}/root/etc/resolv.conf")
        try:
            assert seen.read_text() == "own"
            subprocess.run(["sh", "-c", replace], cwd=tmp_path, check=True)
            end = time.monotonic() + TIMEOUT_S
            while not (seen.is_file() and seen.read_text() == "own"):
                assert time.monotonic() < end
                time.sleep(0.001)
        finally:
            init.kill()


async def test_host_activity_in_proc_is_masked(bench: Bench) -> None:
    bench.start("grep", "-c", ".", "/proc/interrupts", "/proc/timer_list", user="root")
    await bench.reached(types.TASK_STATE_FAILED)
    assert not re.search(r":[1-9]", bench.log())


def test_thermal_counters_are_masked(tmp_path: Path) -> None:
    (tmp_path / "cpu11/thermal_throttle").mkdir(parents=True)
    (tmp_path / "online").touch()
    found = [each for each in rootfs._thermal_paths(str(tmp_path)) if Path(each).exists()]
    assert found == [str(tmp_path / "cpu11/thermal_throttle")]


def test_kernel_without_mount_setattr_gets_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rootfs, "_SYS_MOUNT_SETATTR", 9999)
    with pytest.raises(OSError, match=r"mounts read-only.* Linux 5\.12"):
        rootfs.make_root_read_only()


async def test_mount_target_follows_symbolic_links(bench: Bench) -> None:
    """Mounts are ordered by their resolved targets, so /var/run is mounted before /run/inside."""
    mounts = [
        types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/run/inside"),
        types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/var/run"),
    ]
    bench.start("sh", "-c", "touch /var/run/written; ls /run", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().split() == ["inside", "written"]
