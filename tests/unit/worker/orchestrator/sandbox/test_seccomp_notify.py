"""Tests that epoll and asynchronous I/O work normally under per-task accounting, on the real kernel."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import traceback
from pathlib import Path

import pytest
from tests.attack.escapes import IO_SETUP
from tests.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.process.test_executor import (
    TASK,
    Bench,
    _until_dead,
    _written,
    bench,
    namespace,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.process import taskdir

__all__ = ["bench", "namespace"]

_PR_CAPBSET_DROP, _CAP_SYS_PTRACE = 24, 19
_PYTHON = "/usr/bin/python3"
_EPOLL = """
import ctypes, errno, fcntl, os, resource, select
libc = ctypes.CDLL(None, use_errno=True)
def take(name, argument):
    descriptor = getattr(libc, name)(argument)
    if descriptor < 0:
        return errno.errorcode[ctypes.get_errno()]
    return bool(fcntl.fcntl(descriptor, fcntl.F_GETFD) & fcntl.FD_CLOEXEC)
print(take("epoll_create", 1), take("epoll_create", 0))
print(take("epoll_create1", 0), take("epoll_create1", os.O_CLOEXEC), take("epoll_create1", 1))
reading, writing = os.pipe()
with select.epoll() as poll:
    poll.register(reading, select.EPOLLIN)
    os.write(writing, b"x")
    print(poll.poll() == [(reading, select.EPOLLIN)])
resource.setrlimit(resource.RLIMIT_NOFILE, (writing + 1,) * 2)
print(take("epoll_create1", 0))
"""
_AT_ITS_LIMIT = """
import os, select, signal
try:
    while os.fork():
        pass
except BlockingIOError:
    print(select.epoll().fileno() > 0, flush=True)
signal.pause()
"""
_REQUESTS = f"""
import ctypes, errno
libc = ctypes.CDLL(None, use_errno=True)
for number in (100, 0):
    context = ctypes.c_ulong()
    print(libc.syscall({IO_SETUP}, number, ctypes.byref(context)), context.value > 0, ctypes.get_errno())
"""
_ONCE = """
import select, signal
poll = select.epoll()
print("up", flush=True)
signal.pause()
"""
_FOREVER = """
import select
print("up", flush=True)
while True:
    select.epoll().close()
"""


async def test_epoll_flags_and_errors_are_preserved(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _EPOLL)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().splitlines() == ["False EINVAL", "False True EINVAL", "True", "EMFILE"]


async def test_epoll_works_at_the_pids_limit(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _AT_ITS_LIMIT, limits=types.Resources(pids=5))
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "True\n")


async def test_io_setup_works(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _REQUESTS)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().splitlines() == ["0 True 0", "-1 False 22"]


def test_exec_works_while_task_keeps_creating_epolls(tmp_path: Path, namespace: Path) -> None:
    """Run without CAP_SYS_PTRACE, like a worker under systemd."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            libc.check(libc.libc.prctl(_PR_CAPBSET_DROP, _CAP_SYS_PTRACE, 0, 0, 0), "prctl")
            asyncio.run(_exec_repeatedly(Bench(tmp_path, namespace)))
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def _exec_repeatedly(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _FOREVER)
    try:
        await bench.reached(types.TASK_STATE_RUNNING)
        await _written(bench, "up\n")
        for _ in range(3):
            assert (await bench.executor.execute(TASK, ["echo", "in"])).out == b"in\n"
    finally:
        await bench.executor.forget_all()
        await bench.executor.close()


@pytest.mark.parametrize("program", [_ONCE, _FOREVER], ids=["once", "always"])
async def test_task_with_epoll_dies_with_its_shim(bench: Bench, program: str) -> None:
    """Changing the user id clears init's parent-death signal, which must be restored."""
    bench.start(_PYTHON, "-c", program)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    directory = taskdir.directory(bench.state_dir, TASK)
    os.kill(directory.status().pid, signal.SIGKILL)
    await _until_dead(directory)


async def test_exec_and_init_both_wait_for_the_directory_lock(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _FOREVER)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    folder = os.open(taskdir.directory(bench.state_dir, TASK).path, os.O_RDONLY)
    fcntl.flock(folder, fcntl.LOCK_EX)
    command = asyncio.create_task(bench.executor.execute(TASK, ["echo", "in"]))
    async with asyncio.timeout(TIMEOUT_S):
        while _waiting(os.fstat(folder).st_ino) < 2:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.01)
    os.close(folder)
    assert (await command).out == b"in\n"


def _waiting(inode: int) -> int:
    """Count the processes that wait for a file's lock."""
    lines = Path("/proc/locks").read_text().splitlines()
    return sum("-> FLOCK" in line and f":{inode} " in line for line in lines)
