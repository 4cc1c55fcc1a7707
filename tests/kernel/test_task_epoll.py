"""A task's epoll watches count against its own limit. The limit is kernel-wide, so use the test kernel."""

from __future__ import annotations

import os
import select
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from tests.unit.worker.orchestrator.process.test_executor import Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import launch_fields

__all__ = ["bench", "namespace"]
pytestmark = pytest.mark.kernel

_LIMIT = Path("/proc/sys/fs/epoll/max_user_watches")
_FEW = 2000
"""More watches than root's programs use on the test kernel."""
_TAKE_ALL = """
import errno, os, select, signal
pipes = [os.pipe()[0] for _ in range(100)]
polls = []
try:
    while True:
        polls.append(select.epoll())
        for each in pipes:
            polls[-1].register(each)
except OSError as error:
    print(errno.errorcode[error.errno], flush=True)
signal.pause()
"""


@pytest.fixture
def few_watches() -> Iterator[None]:
    usual = _LIMIT.read_text()
    _LIMIT.write_text(str(_FEW))
    yield
    _LIMIT.write_text(usual)


def _can_watch() -> bool:
    reading, writing = os.pipe()
    with select.epoll() as poll, suppress(OSError):
        poll.register(reading)
        return True
    os.close(reading)
    os.close(writing)
    return False


@pytest.mark.usefixtures("few_watches")
@pytest.mark.parametrize("guarded", [True, False])
async def test_task_that_exhausts_epoll_watches_does_not_affect_the_host(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, guarded: bool
) -> None:
    if not guarded:
        monkeypatch.setattr(launch_fields, "notify_filter", lambda: b"")
    bench.start("/usr/bin/python3", "-c", _TAKE_ALL, user="root")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "ENOSPC\n")
    assert _can_watch() is guarded
