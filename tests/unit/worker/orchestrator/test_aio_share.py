"""Which part of its host's asynchronous I/O a task gets."""

from __future__ import annotations

from swarmnet.worker.orchestrator.sandbox.aio_share import Share

LIMIT = 800


class Host:
    """What the kernel has counted, and the task's threads that are there."""

    def __init__(self, taken: int = 0) -> None:
        self.share = Share()
        self.taken = taken
        self.threads: set[int] = set()

    def asks(self, thread: int, number: int, *, counted: bool = True) -> bool:
        self.threads.add(thread)
        granted = self.share.grant(thread, number, self.threads.__contains__, lambda: (self.taken, LIMIT))
        self.taken += number if granted and counted else 0
        return granted


def test_one_task_gets_half_and_others_still_a_quarter() -> None:
    host = Host()
    assert [host.asks(1, 100) for _ in range(5)] == [True] * 4 + [False]
    other = Host(host.taken)
    assert [other.asks(1, 100) for _ in range(3)] == [True] * 2 + [False]


def test_what_the_kernel_has_not_counted_yet_counts() -> None:
    """A thread that got its answer may be far from running."""
    host = Host()
    assert [host.asks(thread, 100, counted=False) for thread in range(6)] == [True] * 4 + [False] * 2


def test_what_was_given_back_can_be_had_again() -> None:
    """By programs that come and go beside another task that has much."""
    host = Host(taken=390)
    for thread in range(100):
        assert host.asks(thread, 10)
        host.taken -= 10
        host.threads.clear()


def test_a_thread_that_asks_again_has_had_its_answer() -> None:
    host = Host()
    for _ in range(100):
        assert host.asks(1, 150)
        host.taken -= 150
