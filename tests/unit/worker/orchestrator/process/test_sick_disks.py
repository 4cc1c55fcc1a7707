"""Tests of process tasks on a small file system that is full, read-only or frozen."""

import shutil
import subprocess
import threading
from contextlib import contextmanager

import pytest
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator import supervisor
from swarmnet.worker.orchestrator.process import executor, taskdir

pytestmark = [pytest.mark.root, pytest.mark.extended]
__all__ = ["namespace"]
WAIT = "until [ -e /mnt/go ]; do sleep 0.05; done"


class Health:
    spares_processes = False

    fault = found = ""
    is_stalled = False

    async def check(self):
        return self.found


def run(*command):
    subprocess.run(command, check=True, timeout=TIMEOUT_S)


@pytest.fixture
def disk(tmp_path):
    (disk := tmp_path / "disk").mkdir()
    (tmp_path / "shared").mkdir()
    run("mkfs.ext4", "-q", tmp_path / "image", "16M")
    run("mount", "-o", "loop", tmp_path / "image", disk)
    yield disk
    run("umount", "--lazy", disk)


@pytest.fixture
async def bench(disk, namespace, monkeypatch):
    monkeypatch.setattr(supervisor, "_TICK_S", 0.05)
    monkeypatch.setattr(supervisor, "_STEP_TICKS", NEVER_S / 0.05)
    for name in ("_SHIM_LAG_S", "_LAST_WRITES_S", "_LAST_OUTPUT_S", "WITHDRAWAL_S"):
        monkeypatch.setattr(executor, name, 0.1)
    (disk / "state").mkdir()
    bench = Bench(disk / "state", namespace, Health())
    bench.shared, bench.task = disk.parent / "shared", taskdir.directory(bench.state_dir, TASK)
    yield bench
    await bench.executor.forget_all()
    await bench.executor.close()


@contextmanager
def frozen(disk):
    """Freeze the disk. Another process thaws it, even if this one hangs or is killed."""
    script = f'timeout {2 * TIMEOUT_S} cat; fsfreeze -u "$0"'
    with subprocess.Popen(["sh", "-c", script, disk], stdin=subprocess.PIPE, start_new_session=True):
        run("fsfreeze", "-f", disk)
        yield


@contextmanager
def full(disk):
    for number in range(100_000):
        try:
            (disk / f"ballast{number}").write_bytes(bytes(1 << max(20 - number // 8, 10)))
        except OSError:
            if number > 100:
                break
    yield


@contextmanager
def protected(disk):
    run("chattr", "+i", disk / "state/tasks" / TASK)
    try:
        yield
    finally:
        run("chattr", "-i", disk / "state/tasks" / TASK)


def start(bench, script, check="", **options):
    if check:
        options["health"] = types.HealthCheck(
            test=["CMD-SHELL", check],
            retries=1,
            interval={"nanos": 10**8},
            timeout={"seconds": 2},
            start_interval={"nanos": 10**8},
            start_period={"seconds": int(NEVER_S)},
        )
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(bench.shared), target="/mnt")
    bench.start("sh", "-c", script, mounts=[mount], user="root", **options)


async def restart(bench):
    await bench.executor.close()
    bench.executor = bench.make()
    await bench.executor.adopt()


@pytest.mark.parametrize("fault", [full, protected, frozen])
async def test_result_reaches_a_worker_that_was_away(bench, disk, fault):
    start(bench, f"{WAIT}; echo last; exit 7")
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.executor.close()
    with fault(disk):
        (bench.shared / "go").touch()
        await until(lambda: not bench.task.has_processes())
        await restart(bench)
        assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 7
    await until(lambda: not bench.task.is_alive())
    assert bench.task.status().code == 7
    assert fault is not frozen or bench.log() == "last\n"


@pytest.mark.parametrize("is_unhealthy", [False, True])
async def test_task_ends_while_its_log_blocks(bench, disk, is_unhealthy):
    start(bench, f"{WAIT}; echo blocks; touch /mnt/logged; sleep infinity", "! test -e /mnt/sick")
    await bench.reached(types.TASK_STATE_RUNNING)
    with frozen(disk):
        (bench.shared / "go").touch()
        await until((bench.shared / "logged").exists)
        if is_unhealthy:
            (bench.shared / "sick").touch()
            assert (await bench.reached(types.TASK_STATE_FAILED)).message.startswith("unhealthy: ")
        else:
            bench.executor.stop(TASK)
            assert (await bench.reached(types.TASK_STATE_SHUTDOWN)).exit_code == 143
    await until(lambda: bench.log() == "blocks\n")


async def test_task_whose_check_hangs_on_a_mount_is_unhealthy_and_then_unkillable(bench, disk):
    bench.shared = disk / "data"
    bench.shared.mkdir()
    start(bench, "sleep infinity", "touch /mnt/file", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    with frozen(disk):
        await bench.until(lambda: bench.status().message == "unhealthy: the check timed out")
        await bench.until(lambda: bench.status().unkillable)
        await restart(bench)
        await bench.until(lambda: bench.executor.unkillable() == bench.executor.unhealthy() == {TASK})
        assert bench.status().state == types.TASK_STATE_RUNNING
    await bench.reached(types.TASK_STATE_FAILED)
    assert not bench.executor.unkillable()


async def test_start_on_a_stalled_disk_is_given_up_for_good(bench, disk):
    before = set(threading.enumerate())
    with frozen(disk):
        start(bench, "touch /mnt/ran")
        await until(lambda: TASK in bench.backend._creating)
        bench.health.fault, bench.health.is_stalled = "its disk is stalled", True
        assert (await bench.reached(types.TASK_STATE_REJECTED)).host_fault
    await until(lambda: set(threading.enumerate()) <= before and not bench.task.is_alive())
    assert not (bench.shared / "ran").exists()


async def test_start_on_a_dead_mount_is_given_up_for_good(bench, disk, monkeypatch):
    (data := disk / "data").mkdir()
    mounts = [
        types.Mount(type=types.MOUNT_TYPE_BIND, source=str(data), target="/run/data"),
        types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/run/data/new"),
    ]
    await bench.executor.close()
    bench.state_dir = bench.shared
    bench.executor, task = bench.make(), taskdir.directory(bench.shared, TASK)
    with frozen(disk):
        bench.start("touch", "/run/data/ran", mounts=mounts, user="root")
        await until(lambda: task.status().pid)
        monkeypatch.setattr(supervisor, "_STEP_TICKS", 10)
        assert (await bench.reached(types.TASK_STATE_REJECTED)).host_fault
    await until(lambda: not task.is_alive())
    assert not (data / "ran").exists()


@pytest.mark.parametrize("found", ["", "its disk is full"])
async def test_failed_start_is_the_hosts_fault_only_if_a_probe_says_so(bench, found):
    bench.health.found = found
    bench.start("/no/such/program")
    assert (await bench.reached(types.TASK_STATE_REJECTED)).host_fault == bool(found)


@pytest.mark.parametrize("mesh", [False, True])
async def test_sick_host_starts_only_mesh_tasks(bench, mesh):
    bench.health.fault = "its disk is full"
    bench.start("true", mesh=mesh)
    end = await bench.reached(types.TASK_STATE_COMPLETE if mesh else types.TASK_STATE_REJECTED)
    assert end.host_fault != mesh


async def test_ended_task_keeps_its_log_but_not_its_layer(bench):
    (root := bench.state_dir / "store/app/rootfs").mkdir(parents=True)
    shutil.copy(shutil.which("busybox"), root)
    bench.start("/busybox", "sh", "-c", "echo > /file && echo done", image="app")
    await bench.reached(types.TASK_STATE_COMPLETE)
    await until(lambda: not (bench.task.path / "layer").exists() and bench.log() == "done\n")
