"""Schedules Python's garbage collector, to keep its pauses of the event loop short.

By default a young collection starts after a net growth of a few thousand objects. A manager mostly replaces
objects, so tens of thousands would be young by then. Young objects are therefore collected on a timer.

A long-lived object, such as a stream to the former leader, is in the old generation when it becomes garbage,
and may hold a connection. A full collection therefore runs after such a stream ends, and otherwise rarely.

Modules and classes are never freed, and the state's messages are in no cycles. With 30,000 tasks each group
would add about 50 ms to a full collection, so both are excluded.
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

from swarmnet.host.aio.ticks import until_tick_s

_YOUNG_INTERVAL_S: Final = 0.1
_YOUNG_OBJECTS: Final = 15_000
_LONGEST_INTERVAL_S: Final = 0.5
"""Fewer than _YOUNG_OBJECTS wait this long: most belong to calls in progress and need no collector."""
_IDLE_OBJECTS: Final = 500
_GROWTH_FACTOR: Final = 1.5
_MIN_GROWTH_BLOCKS: Final = 500_000
"""The growth in allocated blocks (about 50 MiB) below which a full collection is not worthwhile."""
_FULL_INTERVAL_S: Final = 20.0
_PAUSE_FACTOR: Final = 500.0
"""The pause after a full collection, as a multiple of its CPU time. Wall time would give pauses of minutes on
a busy host, during which connections to former leaders stay open.
"""
_ENDING_S: Final = 1.0
"""The time within which a closed stream's references are dropped."""
_IDLE_SHARE: Final = 0.25
"""A full collection waits up to _FULL_INTERVAL_S for the loop's CPU share to fall below this, because streams
end at a leader change, when the loop is busiest.
"""
_AT_LEAST_EVERY_S: Final = 900.0
_INDEX_ROWS: Final = 500 if sys.version_info < (3, 14) else 0
"""The largest dict to untrack. Python tracks a dict again on insertion, and each time all its items are
checked here. From 3.14 on it does not, so untracking would hide cycles.
"""
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


@dataclass
class ClosedConnections:
    """Counts closed connections and streams that were old enough to need a full garbage collection."""

    count: int = 0

    def note(self, lived_s: float, least_s: float = _FULL_INTERVAL_S) -> None:
        """Count a closed connection or stream towards a full garbage collection if it lived for `least_s`."""
        if lived_s >= least_s:
            self.count += 1


CLOSED_CONNECTIONS: Final = ClosedConnections()


def freeze_startup_objects() -> None:
    """Exclude all existing objects from garbage collection, and disable automatic collection.

    Call this after the imports and before any connection opens. Later objects, including the state loaded
    from disk, stay young until `collect_incrementally` has seen them.
    """
    gc.freeze()
    gc.disable()


async def collect_incrementally() -> None:
    """Collect young objects on a timer, and all objects after a long-lived connection closes or memory has
    grown a lot. Never returns.
    """
    gc.disable()
    clock = asyncio.get_running_loop().time
    live_blocks, due, latest = (
        sys.getallocatedblocks(),
        clock() + _FULL_INTERVAL_S,
        clock() + _AT_LEAST_EVERY_S,
    )
    seen, wanted, idle_at = CLOSED_CONNECTIONS.count, False, 0.0
    young = _IDLE_OBJECTS
    while True:
        cpu_s, slept_at = time.thread_time(), clock()
        await _wait_for_young_objects(is_idle=young < _IDLE_OBJECTS)
        young = _untrack_messages()
        gc.collect(1)
        began = clock()
        if time.thread_time() - cpu_s > _IDLE_SHARE * min(began - slept_at, _LONGEST_INTERVAL_S):
            idle_at = began + _ENDING_S
        if not wanted and CLOSED_CONNECTIONS.count != seen:
            seen, wanted, due = CLOSED_CONNECTIONS.count, True, max(due, began + _ENDING_S)
        if (
            (wanted and began >= min(max(due, idle_at), due + _FULL_INTERVAL_S))
            or began >= latest
            or sys.getallocatedblocks() > max(_GROWTH_FACTOR * live_blocks, live_blocks + _MIN_GROWTH_BLOCKS)
        ):
            cpu_s = time.thread_time()
            gc.collect()
            live_blocks, wanted = sys.getallocatedblocks(), False
            due = began + max(_FULL_INTERVAL_S, _PAUSE_FACTOR * (time.thread_time() - cpu_s))
            latest = began + _AT_LEAST_EVERY_S


async def _wait_for_young_objects(*, is_idle: bool) -> None:
    """Sleep until a young collection is due. An idle manager does not wake up to count its objects."""
    interval_s = _LONGEST_INTERVAL_S if is_idle else _YOUNG_INTERVAL_S
    for _ in range(round(_LONGEST_INTERVAL_S / interval_s)):
        await asyncio.sleep(until_tick_s(interval_s))
        if len(gc.get_objects(0)) >= _YOUNG_OBJECTS:
            return


def _untrack_messages() -> int:
    """Hide new protobuf messages, and small dicts of them, from the collector. Reference counting frees them.

    Return the number of young objects.
    """
    objects = gc.get_objects(0)
    for young in objects:
        if isinstance(young, Message) or (type(young) is dict and _is_index(young)):
            _untrack(young)
    return len(objects)


def _is_index(table: dict[object, object]) -> bool:
    return 0 < len(table) <= _INDEX_ROWS and all(
        type(key) is str and isinstance(value, Message) for key, value in list(table.items())
    )
