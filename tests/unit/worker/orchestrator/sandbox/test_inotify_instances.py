"""Tests that inotify instances are accounted per task, with real tasks."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import launch_fields
from swarmnet.worker.orchestrator.sandbox.inotify_guard import exhausted_resource

__all__ = ["bench", "namespace"]

_PYTHON = "/usr/bin/python3"
_LIMIT = int(Path("/proc/sys/fs/inotify/max_user_instances").read_text())
_TAKE_ALL = """
import ctypes, errno, resource, signal
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
libc = ctypes.CDLL(None, use_errno=True)
taken = 0
while libc.inotify_init1(0) >= 0:
    taken += 1
print(taken, errno.errorcode[ctypes.get_errno()], flush=True)
signal.pause()
"""
_TAKE_ONE = "import ctypes; print(ctypes.CDLL(None).inotify_init() >= 0)"
_KINDS = """
import ctypes, errno, fcntl, os, resource, tempfile
libc = ctypes.CDLL(None, use_errno=True)
def has(descriptor, get, flag):
    return bool(fcntl.fcntl(descriptor, get) & flag)
def take(*flags):
    descriptor = (libc.inotify_init1 if flags else libc.inotify_init)(*flags)
    if descriptor < 0:
        return errno.errorcode[ctypes.get_errno()]
    return has(descriptor, fcntl.F_GETFD, fcntl.FD_CLOEXEC), has(descriptor, fcntl.F_GETFL, os.O_NONBLOCK)
print(take(), take(0), take(os.O_CLOEXEC), take(os.O_NONBLOCK), take(os.O_CLOEXEC | os.O_NONBLOCK), take(1))
instance = libc.inotify_init()
with tempfile.TemporaryDirectory() as folder:
    assert libc.inotify_add_watch(instance, folder.encode(), 0x100) == 1
    open(folder + "/new", "w").close()
    print(os.read(instance, 99)[16:].rstrip(bytes(1)).decode())
resource.setrlimit(resource.RLIMIT_NOFILE, (instance + 1,) * 2)
print(take(0))
"""


async def test_exhausting_inotify_affects_only_the_task(bench: Bench) -> None:
    await check_inotify_is_per_task(bench)


async def check_inotify_is_per_task(bench: Bench) -> None:
    """Check that a task can exhaust its own inotify instances without affecting the same user on the host."""
    bench.start(_PYTHON, "-c", _TAKE_ALL, user="root")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, f"{_LIMIT} EMFILE\n")
    assert exhausted_resource() == ""
    assert (await bench.executor.execute(TASK, [_PYTHON, "-c", _TAKE_ONE])).out == b"False\n"


async def test_inotify_flags_and_errors_are_preserved(bench: Bench) -> None:
    bench.start(_PYTHON, "-c", _KINDS)
    await bench.reached(types.TASK_STATE_COMPLETE)
    kinds = "(False, False) (False, False) (True, False) (False, True) (True, True) EINVAL"
    assert bench.log().splitlines() == [kinds, "new", "EMFILE"]


async def test_background_process_of_exec_can_still_use_inotify(bench: Bench) -> None:
    """The process needs its own session, or it would be killed with the command."""
    bench.start("sh", "-c", "mkfifo /tmp/apart /tmp/go /tmp/got; echo up; cat /tmp/got; sleep 100")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    later = f"echo >/tmp/apart; read go </tmp/go; exec {_PYTHON} -c '{_TAKE_ONE}' >/tmp/got"
    leave = f'setsid sh -c "{later}" </dev/null >/dev/null 2>&1 & read apart </tmp/apart; echo left'
    assert (await bench.executor.execute(TASK, ["sh", "-c", leave])).out == b"left\n"
    await bench.executor.execute(TASK, ["sh", "-c", "echo >/tmp/go"])
    await _written(bench, "up\nTrue\n")


async def test_inotify_works_without_seccomp_notifications(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launch_fields, "notify_filter", lambda: b"")
    bench.start(_PYTHON, "-c", _KINDS)
    await bench.reached(types.TASK_STATE_COMPLETE)
