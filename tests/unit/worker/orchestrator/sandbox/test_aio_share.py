"""Tests of the per-task limit on asynchronous I/O requests."""

from __future__ import annotations

from swarmnet.worker.orchestrator.sandbox.aio_share import Share

LIMIT = 800


class Host:
    """A simulated host with one task: the kernel's AIO count and the task's live threads."""

    def __init__(self, taken: int = 0) -> None:
        self.share = Share()
        self.taken = taken
        self.threads: set[int] = set()

    def reserve(self, thread: int, number: int, *, counted: bool = True) -> bool:
        self.threads.add(thread)
        granted = self.share.grant(thread, number, self.threads.__contains__, lambda: (self.taken, LIMIT))
        self.taken += number if granted and counted else 0
        return granted


def test_one_task_gets_half_and_others_still_a_quarter() -> None:
    host = Host()
    assert [host.reserve(1, 100) for _ in range(5)] == [True] * 4 + [False]
    other = Host(host.taken)
    assert [other.reserve(1, 100) for _ in range(3)] == [True] * 2 + [False]


def test_grants_not_yet_counted_by_kernel_are_included() -> None:
    """A thread may not run for a long time after its call was allowed."""
    host = Host()
    assert [host.reserve(thread, 100, counted=False) for thread in range(6)] == [True] * 4 + [False] * 2


def test_released_requests_can_be_reserved_again() -> None:
    """Short-lived programs keep working while another task holds many requests."""
    host = Host(taken=390)
    for thread in range(100):
        assert host.reserve(thread, 10)
        host.taken -= 10
        host.threads.clear()


def test_new_request_replaces_the_threads_pending_grant() -> None:
    host = Host()
    for _ in range(100):
        assert host.reserve(1, 150)
        host.taken -= 150
