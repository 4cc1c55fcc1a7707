"""The clock, randomness and event trace of a simulated cluster, all determined by the seed."""

import heapq
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from random import Random
from typing import Any, Final
from unittest.mock import patch

from pysyncobj import syncobj
from pysyncobj.node import Node

from swarmnet.manager.raft import library
from swarmnet.manager.raft.storage import snapshot

_TRACE_EVENTS: Final = 120
_CHUNK_BYTES: Final = 100
"""The snapshot chunk size, small enough that every snapshot needs several chunks."""


class Violation(Exception):
    """An invariant was violated."""


class World:
    """The simulated clock, the queue of scheduled events, and a trace of recent ones."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.now = 1.0
        self.asleep_s = 0.0
        """The total time for which the currently running machine, and its clock, was suspended."""
        self.violation: str | None = None
        self.digest = 0
        self._scheduled: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._trace: deque[tuple[float, str, str]] = deque(maxlen=_TRACE_EVENTS)

    def clock(self) -> float:
        return self.now - self.asleep_s

    def at(self, when: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._scheduled, (when, next(self._order), act))

    def after(self, delay_s: float, act: Callable[[], None]) -> None:
        self.at(self.now + delay_s, act)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def note(self, who: str, what: str) -> None:
        self.digest = zlib.crc32(f"{self.now} {who} {what}".encode(), self.digest)
        self._trace.append((self.now, who, what))

    def fail(self, what: str) -> None:
        """Record and raise a violation. It is recorded because the library and the engine catch some
        exceptions.
        """
        self.violation = self.violation or what
        raise Violation(what)

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance time by `seconds`, or until `until` holds, and return its value. May raise Violation."""
        end = self.now + seconds
        while self._scheduled and self._scheduled[0][0] <= end:
            self.now, _, act = heapq.heappop(self._scheduled)
            act()
            if self.violation is not None:
                raise Violation(self.violation)
            if until():
                return True
        self.now = end
        return until()

    def story(self) -> str:
        """Return the recent events, one per line."""
        return "\n".join(f"{when:9.4f}  {who:<4} {what}" for when, who, what in self._trace)


class _Files:
    """A replacement for `os` in pysyncobj, which looks for its dump file on the real disk."""

    class path:  # noqa: N801
        @staticmethod
        def isfile(dump: Any) -> bool:
            return dump.snapshots._to_install is not None


class _NoSockets:
    def poll(self, _timeout: float) -> None:
        pass


@contextmanager
def patched_library(world: World) -> Iterator[None]:
    """Make pysyncobj use the world's clock and randomness, and hash node names deterministically."""
    with (
        patch.object(syncobj, "monotonicTime", world.clock),
        patch.object(syncobj, "random", Random(world.random.getrandbits(32))),
        patch.object(syncobj, "os", _Files),
        patch.object(syncobj, "createPoller", lambda _kind: _NoSockets()),
        patch.object(Node, "__hash__", lambda node: zlib.crc32(node.id.encode())),
        patch.object(library._Node, "__hash__", Node.__hash__),
        patch.object(snapshot, "CHUNK_BYTES", _CHUNK_BYTES),
    ):
        yield
