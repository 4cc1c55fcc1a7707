"""Tests of a task's devices and cgroups."""

import asyncio
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.core.errors import NotSupportedHere
from swarmnet.core.orchestrator.privileges import capabilities_of
from swarmnet.worker.orchestrator.sandbox import cgroups, rootfs

pytestmark = pytest.mark.extended

__all__ = ["bench", "mini", "namespace"]

_HARMLESS = {"null", "zero", "full", "random", "urandom", "tty", "pts"}
_MKNOD = 27


def test_mknod_must_be_added_explicitly() -> None:
    assert _MKNOD not in capabilities_of([], [])
    assert _MKNOD in capabilities_of(["MKNOD"], [])


@pytest.mark.parametrize("image", ["host", "mini"])
async def test_only_the_usual_devices_can_be_opened(bench: Bench, mini: Path, image: str) -> None:
    listing = "test $at -ef /dev/null && at=/dev/null; echo $at $options"  # a mask is the same device
    script = f"while read -r _ _ _ _ at options _; do {listing}; done </proc/self/mountinfo; ls /dev"
    bench.start("sh", "-c", script, image=image)
    await bench.reached(types.TASK_STATE_COMPLETE)
    lines = [line.split() for line in bench.log().splitlines()]
    mounts = [line for line in lines if len(line) == 2]
    open_to_devices = {at for at, options in mounts if "nodev" not in options.split(",")}
    assert open_to_devices == {f"/dev/{name}" for name in _HARMLESS}
    links = {"stdin", "stdout", "stderr", "fd", "ptmx", "shm", "mqueue"}
    assert {line[0] for line in lines if len(line) == 1} - {"core"} == _HARMLESS | links


async def test_bound_and_newly_created_device_nodes_cannot_be_opened(
    bench: Bench, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("bound")
    os.mknod(folder / "device", 0o666 | stat.S_IFCHR, os.makedev(1, 5))
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(folder), target="/run")]
    script = "mknod /run/made c 1 5 && echo made; for each in /run/made /run/device; do"
    script += " head -c1 $each 2>&1 | grep -o 'Permission denied'; done; head -c1 /dev/zero | wc -c"
    bench.start("sh", "-c", script, mounts=mounts, cap_add=["MKNOD"], user="root")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().splitlines() == ["made", "Permission denied", "Permission denied", "1"]


@pytest.mark.parametrize("image", ["host", "mini"])
async def test_task_its_check_and_exec_reach_no_device_of_the_host(
    bench: Bench, mini: Path, image: str
) -> None:
    """The shell compares each path with the host's device, which a bind mount of /dev shows."""
    same = """
        for a in /dev/null /dev/urandom /proc/$$/fd/[012] /proc/1/fd/0 /proc/keys; do
            test $a -ef /run/host/null -o $a -ef /run/host/urandom && found="$found $a"
        done
        echo "shared:$found" >>/run/report"""
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source="/dev", target="/run/host", read_only=True)]
    check = types.HealthCheck(
        test=["CMD", "sh", "-c", f"test -e /run/checked || {{ {same}; touch /run/checked; }}"]
    )
    check.interval.FromMilliseconds(10)
    bench.start(
        "sh", "-c", f"{same}; kill -STOP $$", image=image, user="0", mounts=mounts, health=check, grace_s=0
    )
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.backend.execute(TASK, ["sh", "-c", same])
    detached = await bench.backend.begin_exec(TASK, ExecSpec(command=["sh", "-c", same], detach=True))
    await detached.run(lambda _: None)
    report = Path(f"/proc/{await bench.backend.init_pid(TASK)}/root/run/report")
    await until(lambda: report.read_text().count("\n") == 4)
    assert await asyncio.to_thread(report.read_text) == "shared:\n" * 4


_IN_USER_NAMESPACE = """
import os
from swarmnet.worker.orchestrator.sandbox import devices, rootfs
rootfs.make_mounts_private()
rootfs.set_up_image_root(os.path.abspath("image"), os.path.abspath("layer"), {"hosts": b""}, in_memory=True)
devices.replace_null(0)
os.write(os.open("/dev/null", os.O_WRONLY), b"discarded")
for path in ("/dev/null", "/proc/self/fd/0", "/proc/keys"):
    try:
        os.chmod(path, os.stat(path).st_mode)
    except OSError as error:
        print(error.strerror)
"""


def test_devices_in_a_user_namespace_cannot_be_changed(tmp_path: Path) -> None:
    (tmp_path / "image").mkdir()
    command = ["unshare", "--map-root-user", "--mount", "--net", "--ipc", "--pid", "--fork", sys.executable]
    output = subprocess.check_output(
        [*command, "-c", _IN_USER_NAMESPACE], cwd=tmp_path, stdin=subprocess.DEVNULL, text=True
    )
    assert output == "Read-only file system\n" * 3


async def test_bind_mount_of_a_standard_device_gives_the_tasks_own(bench: Bench) -> None:
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source="/dev/urandom", target="/dev/random")]
    bench.start(
        "sh", "-c", "test /dev/random -ef /dev/urandom && head -c4 /dev/random | wc -c", mounts=mounts
    )
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "4\n"


@pytest.mark.parametrize("source", ["/dev/stdout", "//dev/stderr", "/dev/fd/1", "/proc/self/fd/2"])
async def test_bind_mount_of_the_workers_own_output_is_rejected(bench: Bench, source: str) -> None:
    bench.start("true", mounts=[types.Mount(type=types.MOUNT_TYPE_BIND, source=source, target="/run/log")])
    assert "a file of the worker" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_task_starts_although_a_mount_covers_its_devices(bench: Bench) -> None:
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source="/dev", target="/dev")]
    bench.start("sh", "-c", "test /proc/self/fd/0 -ef /dev/null || wc -c", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "0\n"


async def test_host_task_has_private_terminals(bench: Bench) -> None:
    bench.start("python3", "-c", "import os; print(os.ttyname(os.openpty()[1]))")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "/dev/pts/0\n"


async def test_terminals_per_task_are_limited(bench: Bench) -> None:
    """A task gets at most a quarter of the terminals that the host does not reserve for itself."""
    script = "grep -o 'max=[0-9]*' /proc/self/mounts"
    bench.start("sh", "-c", script)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == f"max={rootfs.MAX_TERMINALS}\n"
    assert _shared_terminals() // 4 >= rootfs.MAX_TERMINALS


def _shared_terminals() -> int:
    total, kept = (int(Path("/proc/sys/kernel/pty", name).read_text()) for name in ("max", "reserve"))
    return total - kept


def test_v1_device_rules_are_written_only_when_wrong(tmp_path: Path) -> None:
    assert cgroups.restrict_devices([], tmp_path) == []
    group = tmp_path / "devices/swarmnet"
    group.mkdir(parents=True)
    (group / "devices.list").write_text("a *:* rwm\n")
    assert cgroups.restrict_devices([], tmp_path) == [group]
    assert (group / "devices.deny").read_text() == "a"
    assert (group / "devices.allow").read_text() == "c 5:2 rwm"
    (group / "devices.deny").unlink()
    (group / "devices.list").write_text("".join(f"{each}\n" for each in cgroups._RULES))
    assert cgroups.restrict_devices([], tmp_path) == [group]
    assert not (group / "devices.deny").exists()


@pytest.fixture
def cgroup_v2(tmp_path: Path) -> Iterator[Path]:
    """Mount a pure cgroup v2 hierarchy."""
    root = tmp_path / "cgroup2"
    root.mkdir()
    subprocess.run(["mount", "-t", "cgroup2", "none", root], check=True)
    try:
        yield root
    finally:
        for group in ("swarmnet/unlimited", "swarmnet"):
            with suppress(OSError):  # in use by another test run
                (root / group).rmdir()
        subprocess.run(["umount", root], check=True)


def test_v2_device_filter_blocks_other_devices(cgroup_v2: Path, tmp_path: Path) -> None:
    """The device has no driver, so opening it fails with ENXIO if allowed and with EPERM if filtered."""
    os.mknod(tmp_path / "none", 0o666 | stat.S_IFCHR, os.makedev(1, 6))
    script = f"head -c1 /dev/zero | wc -c; head -c1 {tmp_path}/none 2>&1 | grep -o '[^:]*$'"

    def output(*joined: Path) -> list[str]:
        joining = "".join(f"echo 0 >{each}/cgroup.procs; " for each in joined)
        return subprocess.check_output(["sh", "-c", joining + script], text=True).split("\n")[:2]

    assert output() == ["1", " No such device or address"]
    for _ in range(2):  # every task start attaches the filter again
        groups = cgroups.restrict_devices([], cgroup_v2)
    assert [each.name for each in groups] == ["unlimited"]
    assert output(*groups) == ["1", " Operation not permitted"]
    assert cgroups.restrict_devices([cgroup_v2 / "swarmnet/task"], cgroup_v2) == []


_LIMITS = types.Resources(nano_cpus=10**9, memory_bytes=64 << 20, pids=7)


def host_with(root: Path, first: str, second: str, at: str = "unified") -> Path:
    """Build a fake cgroup tree with the given v1 and v2 controllers."""
    for group in first.split():
        (root / group).mkdir()
        (root / group / "tasks").touch()
    (root / at).mkdir(exist_ok=True)
    (root / at / "cgroup.controllers").write_text(second)
    return root


@pytest.mark.parametrize(
    ("first", "second", "at", "memory"),
    [
        ("", "cpu memory pids", "", "swarmnet/t/memory.max"),
        ("memory", "cpu memory pids", "", "swarmnet/t/memory.max"),  # a v2 cgroup that is named "memory"
        ("cpu memory pids devices", "", "unified", "memory/swarmnet/t/memory.limit_in_bytes"),
        ("memory devices", "cpu pids", "unified", "memory/swarmnet/t/memory.limit_in_bytes"),
        ("devices cpu", "memory pids", "unified", "unified/swarmnet/t/memory.max"),
    ],
)
def test_each_limit_is_set_where_the_host_has_its_controller(
    tmp_path: Path, first: str, second: str, at: str, memory: str
) -> None:
    groups = cgroups.limit("t", _LIMITS, host_with(tmp_path, first, second, at))
    assert (tmp_path / memory).read_text() == str(64 << 20)
    (pids,) = (each for each in groups if (each / "pids.max").exists())
    assert (pids / "pids.max").read_text() == "8"  # with the keeper
    assert len(groups) == len({*groups})
    assert {each.name for each in groups} == {"t"}
    assert set(filter(Path.exists, cgroups._groups("t", tmp_path))) == set(groups)


@pytest.mark.parametrize(("maximum", "is_over_its_limit"), [("1000", True), ("max", False)])
def test_kill_for_the_hosts_lack_of_memory_is_not_blamed_on_a_limit(
    tmp_path: Path, maximum: str, is_over_its_limit: bool
) -> None:
    (group := host_with(tmp_path, "", "memory", "") / "swarmnet/t").mkdir(parents=True)
    (group / "memory.max").write_text(maximum)
    (group / "memory.events").write_text("oom_kill 1")
    assert cgroups.ran_out_of_memory("t", tmp_path) is is_over_its_limit


def test_missing_controller_is_reported(tmp_path: Path) -> None:
    with pytest.raises(NotSupportedHere, match="cannot limit memory"):
        cgroups.limit("t", types.Resources(memory_bytes=64 << 20), host_with(tmp_path, "cpu", "pids"))


def test_a_host_without_control_groups_has_no_controller(tmp_path: Path) -> None:
    (tmp_path / "pids").mkdir()  # an empty mount point would take any limit as an ordinary file
    with pytest.raises(NotSupportedHere, match=f"cannot limit pids: {tmp_path} has no such controller"):
        cgroups.limit("t", types.Resources(pids=7), tmp_path)


def test_default_pids_limit_is_a_quarter_of_the_hosts(tmp_path: Path) -> None:
    for name, text in (("pid_max", "32768\n"), ("threads-max", "20000\n")):
        (tmp_path / name).write_text(text)
    cgroups._warn.cache_clear()
    with capture_logs() as logs:
        for _ in range(2):
            assert cgroups.limit_pids_by_default("t", types.Resources(), tmp_path, tmp_path) == []
    assert [each["event"] for each in logs] == ["cannot limit the number of processes per task"]
    host_with(tmp_path, "pids", "")
    (group,) = cgroups.limit_pids_by_default("t", types.Resources(), tmp_path, tmp_path)
    assert (group / "pids.max").read_text() == "5000"
    assert cgroups.limit_pids_by_default("t", types.Resources(pids=7), tmp_path, tmp_path) == []
