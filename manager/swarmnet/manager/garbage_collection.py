"""Python's garbage collector, in portions: the event loop stands still for as long as it looks.

By itself it looks at the young objects once there are some thousand more than there were (CPython, Garbage
collector design). But a manager puts new versions of objects in the place of old ones: that many more are
only there when tens of thousands are young. And what ends after a long life, such as a stream to a manager
that led until now, is old by then and may hold a connection. So all that is old is looked at when something
of that kind has ended, and else seldom.

Most of what is old needs no look: modules and classes never end, and the messages of the state are in no
cycle. With 30,000 tasks each of the two would hold up the loop for some 50 ms, so both are passed over.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import sys
import time
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import Message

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
_CALM: Final = 0.25
"""Streams end when the leader changes, and then the loop has most to do. So the look waits until the loop
works for less than this share of the time, but no longer than _ALL_EVERY_S."""
_AT_LEAST_EVERY_S: Final = 900.0
_INDEX_ROWS: Final = 500 if sys.version_info < (3, 14) else 0
"""Python tracks a dict again when something is put into it, and each time all its rows are checked here.
From 3.14 on it does not, and a cycle through it would never be found."""
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


@dataclass
class ClosedConnections:
    """How many connections and streams have ended that lived long enough to be old."""

    count: int = 0

    def note(self, lived_s: float, least_s: float = _ALL_EVERY_S) -> None:
        """Called when one has ended; it counts if it lived for `least_s`."""
        if lived_s >= least_s:
            self.count += 1


CLOSED_CONNECTIONS: Final = ClosedConnections()


def freeze_startup_objects() -> None:
    """Called when the modules are loaded and nothing is connected yet: what is there now is never freed.
    What comes stays young until `collect_incrementally` has seen it, also the state from the disk."""
    gc.freeze()
    gc.disable()


async def collect_incrementally() -> None:
    """Never returns. All objects are looked at after something old has ended, and when there are very many
    more of them than the last time."""
    gc.disable()
    clock = asyncio.get_running_loop().time
    left, due, latest = sys.getallocatedblocks(), clock() + _ALL_EVERY_S, clock() + _AT_LEAST_EVERY_S
    seen, wanted, calm_at = CLOSED_CONNECTIONS.count, False, 0.0
    while True:
        worked_s = time.thread_time()
        await asyncio.sleep(_EVERY_S)
        _untrack_messages()
        gc.collect(1)
        began = clock()
        if time.thread_time() - worked_s > _CALM * _EVERY_S:
            calm_at = began + _ENDING_S
        if not wanted and CLOSED_CONNECTIONS.count != seen:
            seen, wanted, due = CLOSED_CONNECTIONS.count, True, max(due, began + _ENDING_S)
        if (
            (wanted and began >= min(max(due, calm_at), due + _ALL_EVERY_S))
            or began >= latest
            or sys.getallocatedblocks() > max(_GROWN * left, left + _MANY)
        ):
            worked_s = time.thread_time()
            gc.collect()
            left, wanted = sys.getallocatedblocks(), False
            due = began + max(_ALL_EVERY_S, _REST * (time.thread_time() - worked_s))
            latest = began + _AT_LEAST_EVERY_S


def _untrack_messages() -> None:
    """Takes new messages out of the collector's sight, and the small indexes that hold nothing else. They are
    freed as ever, with their last reference."""
    for young in gc.get_objects(0):
        if isinstance(young, Message) or (type(young) is dict and _is_index(young)):
            _untrack(young)


def _is_index(table: dict[object, object]) -> bool:
    return 0 < len(table) <= _INDEX_ROWS and all(
        type(key) is str and isinstance(value, Message) for key, value in list(table.items())
    )
