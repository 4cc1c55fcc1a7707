"""A manager collects young garbage promptly, and runs a full collection only when it is worthwhile."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from collections.abc import AsyncIterator
from itertools import count
from types import SimpleNamespace

import pytest
import pytest_asyncio
from google.protobuf.timestamp_pb2 import Timestamp
from tests.unit.raft_cluster import until

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.manager import garbage_collection

pytestmark = pytest.mark.slow


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest_asyncio.fixture
async def blocks(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> AsyncIterator[list[int]]:
    """Run the collector, and yield the allocated block count that it sees."""
    allocated = [100]
    monkeypatch.setattr(garbage_collection, "_LONGEST_INTERVAL_S", 0.1)
    for name, value in getattr(request, "param", {}).items():
        monkeypatch.setattr(garbage_collection, name, value)
    monkeypatch.setattr(garbage_collection, "CLOSED_CONNECTIONS", garbage_collection.ClosedConnections())
    monkeypatch.setattr(garbage_collection, "sys", SimpleNamespace(getallocatedblocks=lambda: allocated[0]))
    collecting = asyncio.create_task(garbage_collection.collect_incrementally())
    await asyncio.sleep(0)
    yield allocated
    collecting.cancel()
    gc.unfreeze()
    gc.enable()


async def test_young_garbage_is_freed_promptly(blocks: list[int]) -> None:
    dropped = weakref.ref(Cycle())
    await until(lambda: dropped() is None)


@pytest.mark.parametrize("blocks", [{"_LONGEST_INTERVAL_S": 1e6}], indirect=True)
async def test_many_young_objects_are_collected_early(blocks: list[int]) -> None:
    dropped = [weakref.ref(Cycle()) for _ in range(garbage_collection._YOUNG_OBJECTS)]
    await until(lambda: dropped[0]() is None)


async def test_old_garbage_is_freed_once_memory_has_grown(blocks: list[int]) -> None:
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert old() is not None
    blocks[0] += garbage_collection._MIN_GROWTH_BLOCKS + 1
    await until(lambda: old() is None)


async def test_growth_threshold_scales_with_the_heap(blocks: list[int]) -> None:
    """Otherwise loading a large state would cause repeated full collections."""
    blocks[0] = 10 * garbage_collection._MIN_GROWTH_BLOCKS
    first = dropped_when_old()
    await until(lambda: first() is None)
    second = dropped_when_old()
    blocks[0] += 2 * garbage_collection._MIN_GROWTH_BLOCKS
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert second() is not None


def dropped_when_old() -> weakref.ref[Cycle]:
    kept = Cycle()
    gc.collect()
    return weakref.ref(kept)


@pytest.mark.parametrize(
    "blocks", [{"_FULL_INTERVAL_S": 0.0, "_PAUSE_FACTOR": 0.0, "_ENDING_S": 0.0}], indirect=True
)
async def test_old_garbage_is_freed_after_a_long_lived_connection_closes(blocks: list[int]) -> None:
    """Streams to a former leader are in the old generation, and each holds a connection."""
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert old() is not None
    garbage_collection.CLOSED_CONNECTIONS.note(100.0)
    await until(lambda: old() is None)
    assert blocks == [100]


@pytest.mark.parametrize(
    "blocks", [{"_FULL_INTERVAL_S": 0.0, "_PAUSE_FACTOR": 0.0, "_ENDING_S": 0.0}], indirect=True
)
async def test_startup_objects_are_never_collected(blocks: list[int]) -> None:
    """Scanning them too doubled a new leader's pause."""
    kept = Cycle()
    frozen = weakref.ref(kept)
    garbage_collection.freeze_startup_objects()
    del kept
    later = dropped_when_old()
    garbage_collection.CLOSED_CONNECTIONS.note(1000.0)
    await until(lambda: later() is None)
    assert frozen() is not None


@pytest.mark.parametrize(
    "blocks", [{"_FULL_INTERVAL_S": 0.0, "_PAUSE_FACTOR": 1e9, "_ENDING_S": 0.0}], indirect=True
)
async def test_pause_between_full_collections_ignores_other_processes_cpu_time(
    blocks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage_collection, "time", SimpleNamespace(thread_time=lambda: 0.0))
    for _ in range(2):
        old = dropped_when_old()
        garbage_collection.CLOSED_CONNECTIONS.note(100.0)
        await until(lambda old=old: old() is None)


async def test_state_objects_are_untracked(blocks: list[int]) -> None:
    state = new_state()
    transaction = Transaction(state)
    for number in range(20):
        transaction.put(types.Task(meta=types.Meta(id=f"t{number}"), service_id="s", node_id="n"))
    state.apply(1, transaction.command(Timestamp(seconds=1)).SerializeToString())
    await until(lambda: not any(map(gc.is_tracked, state.all(types.Task))))
    assert len(list(state.all(types.Task))) == 20


@pytest.mark.parametrize("blocks", [{"_AT_LEAST_EVERY_S": 0.2}], indirect=True)
async def test_untracked_index_that_joins_a_cycle_is_still_freed(blocks: list[int]) -> None:
    holder = Cycle()
    holder.itself = index = {"t": types.Task()}
    await until(lambda: not gc.is_tracked(holder.itself["t"]))
    assert gc.is_tracked(index) == (sys.version_info >= (3, 14))
    index["holder"], dropped = holder, weakref.ref(holder)
    holder = index = None
    await until(lambda: dropped() is None)


@pytest.mark.parametrize(
    "blocks", [{"_FULL_INTERVAL_S": 0.0, "_PAUSE_FACTOR": 0.0, "_ENDING_S": 0.01}], indirect=True
)
@pytest.mark.parametrize("what_comes", ["calm", "the timeout"])
async def test_full_collection_waits_while_the_loop_is_busy(
    blocks: list[int], monkeypatch: pytest.MonkeyPatch, what_comes: str
) -> None:
    """A new leader is busy exactly when the old streams end."""
    monkeypatch.setattr(garbage_collection, "_FULL_INTERVAL_S", 1e9)
    monkeypatch.setattr(garbage_collection, "time", SimpleNamespace(thread_time=count(1e9).__next__))
    old = dropped_when_old()
    garbage_collection.CLOSED_CONNECTIONS.note(100.0)
    for _ in range(3):
        young = weakref.ref(Cycle())
        await until(lambda young=young: young() is None)
    assert old() is not None
    if what_comes == "calm":
        monkeypatch.setattr(garbage_collection, "time", SimpleNamespace(thread_time=lambda: 0.0))
    else:
        monkeypatch.setattr(garbage_collection, "_FULL_INTERVAL_S", 0.0)
    await until(lambda: old() is None)


@pytest.mark.parametrize("blocks", [{"_AT_LEAST_EVERY_S": 0.2}], indirect=True)
async def test_old_garbage_is_eventually_freed_without_a_trigger(
    blocks: list[int],
) -> None:
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    await until(lambda: old() is None)
    assert blocks == [100]


async def test_messages_loaded_before_the_collector_starts_are_untracked() -> None:
    garbage_collection.freeze_startup_objects()
    read = [types.Task() for _ in range(20 * gc.get_threshold()[0])]
    collecting = asyncio.create_task(garbage_collection.collect_incrementally())
    try:
        await until(lambda: not gc.is_tracked(read[-1]))
        assert not any(map(gc.is_tracked, read))
    finally:
        collecting.cancel()
        gc.unfreeze()
        gc.enable()
