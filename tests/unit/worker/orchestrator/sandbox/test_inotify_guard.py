"""Tests that the inotify watchdog kills only a task that exhausts root's limits."""

from __future__ import annotations

import subprocess
import sys

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import launch_fields, taskdir
from swarmnet.worker.orchestrator.sandbox.inotify_guard import (
    INSTANCES,
    WATCHES,
    exhausted_resource,
    find_offender,
    kill_offender,
)

__all__ = ["bench", "namespace"]

_HOLD = """
import ctypes, os, signal
libc = ctypes.CDLL(None)
for _ in range(6):
    instance = libc.inotify_init1(0)
    for path in (b"/", b"/usr"):
        assert libc.inotify_add_watch(instance, path, 0x400) > 0
os.fork() and print("up", flush=True)
signal.pause()
"""
"""A program that holds 6 instances with 12 watches, shared between two processes."""


@pytest.mark.parametrize(
    ("held", "ended"),
    [
        ({"a": 65, "b": 20}, "a"),
        ({"a": 64, "b": 64}, None),
        ({f"t{each}": 1 for each in range(128)}, None),
        ({}, None),  # only host processes hold instances
    ],
)
def test_only_a_task_with_more_than_half_is_ended(held: dict[str, int], ended: str | None) -> None:
    assert find_offender(held, 128) == ended


@pytest.fixture
def no_accounting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable per-task accounting, as on an old kernel, so that instances are charged to the task's user."""
    monkeypatch.setattr(launch_fields, "notify_filter", lambda: b"")


async def _hold(bench: Bench, user: str) -> None:
    bench.start("/usr/bin/python3", "-c", _HOLD, user=user)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")


def _was_killed(bench: Bench) -> bool:
    return taskdir.directory(bench.state_dir, TASK).status().unhealthy != ""


@pytest.mark.usefixtures("no_accounting")
@pytest.mark.parametrize(("kind", "number"), [(INSTANCES, 6), (WATCHES, 12)])
async def test_offending_task_is_killed_with_a_reason(bench: Bench, kind: str, number: int) -> None:
    await _hold(bench, "root")
    kill_offender(bench.state_dir, kind, 2 * number)
    assert not _was_killed(bench)
    kill_offender(bench.state_dir, kind, 2 * number - 1)
    why = f"it had {number} of the {2 * number - 1} inotify {kind} that root may have on this host"
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == why


async def test_instances_with_per_task_accounting_are_ignored(bench: Bench) -> None:
    await _hold(bench, "root")
    kill_offender(bench.state_dir, INSTANCES, 1)
    assert not _was_killed(bench)


@pytest.mark.usefixtures("no_accounting")
async def test_instances_of_other_users_are_ignored(bench: Bench) -> None:
    await _hold(bench, "nobody")
    kill_offender(bench.state_dir, INSTANCES, 1)
    assert not _was_killed(bench)


@pytest.mark.parametrize("kind", [INSTANCES, WATCHES])
def test_exhaustion_is_detected(kind: str) -> None:
    """The limits are lowered in a private user namespace."""
    assert exhausted_resource() == ""
    script = f'echo 0 >/proc/sys/user/max_inotify_{kind}; exec "$0" -c "$1"'
    look = "import swarmnet.worker.orchestrator.sandbox.inotify_guard as g; print(g.exhausted_resource())"
    command = ["unshare", "--user", "--map-root-user", "sh", "-c", script, sys.executable, look]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == f"{kind}\n"
