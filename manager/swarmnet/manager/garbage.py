"""Python's garbage collector, in portions: the event loop stands still for as long as it looks.

By itself it looks at the young objects once there are some thousand more than there were (CPython, Garbage
collector design). But a manager puts new versions of objects in the place of old ones: that many more are
only there when tens of thousands are young. And what ends after a long life, such as a stream to a manager
that led until now, is old by then and may hold a connection. So all that is old is looked at when something
of that kind has ended, and else seldom.

Most of what is old is the state, and no cycle holds that. So the collector passes over all that is there when
a manager has been given the state as a whole, until something of that has ended.
"""

from __future__ import annotations

import asyncio
import gc
import math
import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from swarmnet.manager.store import Subscription

_EVERY_S: Final = 0.1
_GROWN: Final = 1.5
_MANY: Final = 500_000
"""Blocks of memory, some 50 MiB. Less is not worth a look at everything: most of what is new is alive."""
_ALL_EVERY_S: Final = 20.0
_REST: Final = 500.0
"""After a look at all objects, the next one waits for so many times as long as that look had the processor.
By the clock it would wait for minutes on a busy host, and former leaders would keep their connections."""
_ENDING_S: Final = 1.0
"""What has ended is let go of within this time."""
_AT_LEAST_EVERY_S: Final = 900.0


@dataclass
class Ends:
    """How many connections and streams have ended that lived long enough to be old. `eldest`: when the first
    of them began, by the monotonic clock, since the last look at what is old."""

    count: int = 0
    eldest: float = math.inf

    def note(self, lived_s: float, least_s: float = _ALL_EVERY_S) -> None:
        """Called when one has ended; it counts if it lived for `least_s`."""
        if lived_s >= least_s:
            self.count += 1
            self.eldest = min(self.eldest, time.monotonic() - lived_s)


ENDS: Final = Ends()


@dataclass
class _PassedOver:
    """`at`: when the collector was last told to pass over all that there was, by the monotonic clock."""

    at: float = -math.inf


_PASSED_OVER: Final = _PassedOver()


async def collect_in_portions() -> None:
    """Never returns. Objects that exist at the start are passed over. All later ones are looked at after
    something old has ended, and when there are very many more of them than the last time."""
    gc.disable()
    gc.freeze()
    clock = asyncio.get_running_loop().time
    left, due, latest = sys.getallocatedblocks(), clock() + _ALL_EVERY_S, clock() + _AT_LEAST_EVERY_S
    seen, wanted = ENDS.count, False
    while True:
        await asyncio.sleep(_EVERY_S)
        gc.collect(1)
        began = clock()
        if not wanted and ENDS.count != seen:
            seen, wanted, due = ENDS.count, True, max(due, began + _ENDING_S)
        if (
            (wanted and began >= due)
            or began >= latest
            or sys.getallocatedblocks() > max(_GROWN * left, left + _MANY)
        ):
            worked_s = time.thread_time()
            _look_at_all()
            left, wanted = sys.getallocatedblocks(), False
            due = began + max(_ALL_EVERY_S, _REST * (time.thread_time() - worked_s))
            latest = began + _AT_LEAST_EVERY_S


async def pass_over_states(changes: Subscription) -> None:
    """Never returns. `changes` of the state tell when it was replaced as a whole. To look at 30,000 tasks
    takes longer than most that is done at once."""
    while True:
        if not gc.isenabled():  # else `collect_in_portions` is still to begin, and does the same
            _pass_over_all()
        while await changes.next() is not None:
            pass


def _pass_over_all() -> None:
    gc.collect()
    gc.freeze()
    _PASSED_OVER.at = time.monotonic()


def _look_at_all() -> None:
    """What is passed over is looked at, too, if something of that has ended."""
    eldest, ENDS.eldest = ENDS.eldest, math.inf
    if eldest <= _PASSED_OVER.at:
        gc.unfreeze()
        _pass_over_all()
    else:
        gc.collect()
