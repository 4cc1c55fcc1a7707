"""A task's pid 1 and its separation from the shim, with real tasks."""

import os
import signal
from pathlib import Path

import pytest
from tests.unit.worker.orchestrator.process.test_executor import (
    TASK,
    Bench,
    _written,
    bench,
    health,
    mini,
    namespace,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.process import shims, taskdir

pytestmark = pytest.mark.root

__all__ = ["bench", "mini", "namespace"]


async def output(bench: Bench) -> list[str]:
    await bench.reached(types.TASK_STATE_COMPLETE)
    return bench.log().split()


async def pid_1(bench: Bench) -> Path:
    await bench.reached(types.TASK_STATE_RUNNING)
    return child_of(await bench.backend.init_pid(TASK))


def shell_in(root: Path) -> Path:
    return next(root.rglob("sh")).relative_to(root)


def child_of(pid: int) -> Path:
    return Path("/proc", Path(f"/proc/{pid}/task/{pid}/children").read_text().strip())


@pytest.mark.parametrize("user", ["root", "nobody"])
@pytest.mark.parametrize(("no_init", "pid"), [(False, "2"), (True, "1")])
async def test_task_logs_through_pid_1(bench: Bench, user: str, no_init: bool, pid: str) -> None:
    bench.start("sh", "-c", "echo $$ >/proc/1/fd/1", user=user, no_init=no_init)
    assert await output(bench) == [pid]


@pytest.mark.parametrize(("has_tini", "user"), [(True, "nobody"), (False, "root")])
async def test_init_forwards_signals(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, has_tini: bool, user: str
) -> None:
    if not has_tini:
        monkeypatch.setattr("swarmnet.host.system.tini.find_program", str)
    bench.start("sh", "-c", "trap 'echo got; exit 0' USR2; kill -USR2 1; sleep infinity & wait", user=user)
    assert await output(bench) == ["got"]


@pytest.mark.parametrize("no_init", [False, True])
async def test_signal_to_the_process_group_stays_in_the_task(bench: Bench, no_init: bool) -> None:
    bench.start("sh", "-c", "trap : TERM USR1; kill 0; kill -USR1 0; exit 3", user="root", no_init=no_init)
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 3


async def test_init_has_nothing_that_the_command_lacks(bench: Bench) -> None:
    bench.start("sleep", "infinity", user="root")
    init = await pid_1(bench)
    names = ("Cap", "Uid", "Gid", "Seccomp", "NoNewPrivs")
    own, commands = (
        [line for line in (each / "status").read_text().splitlines() if line.startswith(names)]
        for each in (init, child_of(int(init.name)))
    )
    assert own == commands
    assert sorted(os.listdir(init / "fd")) == ["0", "1", "2"]
    assert os.statvfs(init / "exe").f_flag & os.ST_RDONLY


@pytest.mark.parametrize(
    ("program", "folder", "init", "pid"),
    [
        ("tini", "other", False, "1"),
        ("tini", "other", True, "2"),
        ("init", "package/admin/s6-overlay", False, "1"),
        ("init", "other", False, "2"),
    ],
)
async def test_images_own_init_is_pid_1(
    bench: Bench, mini: Path, *, program: str, folder: str, init: bool, pid: str
) -> None:
    (mini / folder).mkdir(parents=True)
    (mini / program).symlink_to(shell_in(mini))
    bench.start(f"/{program}", "-c", "test -O /run && echo $$", image="mini", init=init, user="1000:0")
    assert await output(bench) == [pid]


async def test_pid_1_that_changed_its_user_dies_with_the_shim(bench: Bench) -> None:
    bench.start("setpriv", "--reuid=1", "sh", "-c", "echo up; exec sleep 999", user="root", no_init=True)
    pidfd = libc.pidfd_open(int((await pid_1(bench)).name))
    await _written(bench, "up\n")
    assert (await bench.backend.execute(TASK, ["test", "-e", "/proc/self/stat"])).exit_code == 0
    os.kill(taskdir.directory(bench.state_dir, TASK).status().pid, signal.SIGKILL)
    await shims.readable(pidfd)
    os.close(pidfd)


async def test_exit_during_a_health_check_is_no_failure(bench: Bench) -> None:
    check = health("touch /tmp/checking; sleep infinity", interval=0.05)
    check.retries = 1
    bench.start("sh", "-c", "until test -e /tmp/checking; do sleep 0.01; done", health=check)
    assert await output(bench) == []
