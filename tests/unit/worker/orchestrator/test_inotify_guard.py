"""A task that uses up root's inotify is ended, and no other one."""

from __future__ import annotations

import subprocess
import sys

import pytest
from tests.unit.worker.orchestrator.test_executor import TASK, Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import launch_fields, taskdir
from swarmnet.worker.orchestrator.sandbox.inotify_guard import INSTANCES, WATCHES, greediest, relieve, used_up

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
"""Has 6 instances with 12 watches, each in two processes."""


@pytest.mark.parametrize(
    ("held", "ended"),
    [
        ({"a": 65, "b": 20}, "a"),
        ({"a": 64, "b": 64}, None),
        ({f"t{each}": 1 for each in range(128)}, None),
        ({}, None),  # the host's own processes have them all
    ],
)
def test_only_a_task_with_more_than_half_is_ended(held: dict[str, int], ended: str | None) -> None:
    assert greediest(held, 128) == ended


@pytest.fixture
def nothing_handed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a kernel that cannot: what a task has counts as its user's."""
    monkeypatch.setattr(launch_fields, "handed_over", lambda: b"")


async def _hold(bench: Bench, user: str) -> None:
    bench.start("/usr/bin/python3", "-c", _HOLD, user=user)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")


def _is_given_up(bench: Bench) -> bool:
    return taskdir.directory(bench.state_dir, TASK).status().unhealthy != ""


@pytest.mark.usefixtures("nothing_handed_over")
@pytest.mark.parametrize(("kind", "number"), [(INSTANCES, 6), (WATCHES, 12)])
async def test_a_task_that_has_most_is_ended_and_says_why(bench: Bench, kind: str, number: int) -> None:
    await _hold(bench, "root")
    relieve(bench.state_dir, kind, 2 * number)
    assert not _is_given_up(bench)
    relieve(bench.state_dir, kind, 2 * number - 1)
    why = f"it had {number} of the {2 * number - 1} inotify {kind} that root may have on this host"
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == why


async def test_what_counts_as_the_tasks_own_is_not_roots(bench: Bench) -> None:
    await _hold(bench, "root")
    relieve(bench.state_dir, INSTANCES, 1)
    assert not _is_given_up(bench)


@pytest.mark.usefixtures("nothing_handed_over")
async def test_what_other_users_have_is_not_roots(bench: Bench) -> None:
    await _hold(bench, "nobody")
    relieve(bench.state_dir, INSTANCES, 1)
    assert not _is_given_up(bench)


@pytest.mark.parametrize("kind", [INSTANCES, WATCHES])
def test_used_up_is_what_root_can_have_no_more_of(kind: str) -> None:
    """The limits are those of a user namespace of its own."""
    assert used_up() == ""
    script = f'echo 0 >/proc/sys/user/max_inotify_{kind}; exec "$0" -c "$1"'
    look = "from swarmnet.worker.orchestrator.sandbox.inotify_guard import used_up; print(used_up())"
    command = ["unshare", "--user", "--map-root-user", "sh", "-c", script, sys.executable, look]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == f"{kind}\n"
