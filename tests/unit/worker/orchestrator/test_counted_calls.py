"""Programs of a task have epoll and asynchronous I/O as they ask for them: on this host's kernel."""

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
from tests.unit.worker.orchestrator.test_executor import TASK, Bench, _until_dead, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host import libc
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
_FOR_EVER = """
import select
print("up", flush=True)
while True:
    select.epoll().close()
"""


async def test_epoll_is_as_the_program_asked_for_it(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _EPOLL)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().splitlines() == ["False EINVAL", "False True EINVAL", "True", "EMFILE"]


async def test_a_task_without_room_for_a_process_has_epoll(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _AT_ITS_LIMIT, limits=types.Resources(pids=5))
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "True\n")


async def test_a_program_has_asynchronous_io(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _REQUESTS)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().splitlines() == ["0 True 0", "-1 False 22"]


def test_commands_get_into_a_task_that_always_makes_epolls(tmp_path: Path, namespace: Path) -> None:
    """Also by a worker that systemd started: it has no CAP_SYS_PTRACE, and neither does what it starts."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            libc.check(libc.libc.prctl(_PR_CAPBSET_DROP, _CAP_SYS_PTRACE, 0, 0, 0), "prctl")
            asyncio.run(_get_in(Bench(tmp_path, namespace)))
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def _get_in(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _FOR_EVER)
    try:
        await bench.reached(types.TASK_STATE_RUNNING)
        await _written(bench, "up\n")
        for _ in range(3):
            assert (await bench.executor.execute(TASK, ["echo", "in"])).out == b"in\n"
    finally:
        await bench.executor.forget_all()
        await bench.executor.close()


@pytest.mark.parametrize("program", [_ONCE, _FOR_EVER], ids=["once", "always"])
async def test_a_task_with_epoll_ends_with_its_shim(bench: Bench, program: str) -> None:
    """A process whose user changes no longer gets the signal for that."""
    bench.start(_PYTHON, "-c", program)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    directory = taskdir.directory(bench.state_dir, TASK)
    os.kill(directory.status().pid, signal.SIGKILL)
    await _until_dead(directory)


async def test_commands_wait_while_init_has_another_user(bench: Bench) -> None:
    """And init waits while a command looks for its namespaces."""
    bench.start(_PYTHON, "-c", _FOR_EVER)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    folder = os.open(taskdir.directory(bench.state_dir, TASK).path, os.O_RDONLY)
    fcntl.flock(folder, fcntl.LOCK_EX)
    command = asyncio.create_task(bench.executor.execute(TASK, ["echo", "in"]))
    async with asyncio.timeout(TIMEOUT_S):
        while _waiting(os.fstat(folder).st_ino) < 2:  # noqa: ASYNC110 - the kernel tells nobody
            await asyncio.sleep(0.01)
    os.close(folder)
    assert (await command).out == b"in\n"


def _waiting(inode: int) -> int:
    """How many processes wait for the lock of a file."""
    lines = Path("/proc/locks").read_text().splitlines()
    return sum("-> FLOCK" in line and f":{inode} " in line for line in lines)
