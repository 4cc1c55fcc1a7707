"""A manager frees what only cycles hold: the young soon, the old once it pays to look."""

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
    """What the collector takes for the memory in use, while it runs."""
    told = [100]
    for name, value in getattr(request, "param", {}).items():
        monkeypatch.setattr(garbage_collection, name, value)
    monkeypatch.setattr(garbage_collection, "CLOSED_CONNECTIONS", garbage_collection.ClosedConnections())
    monkeypatch.setattr(garbage_collection, "sys", SimpleNamespace(getallocatedblocks=lambda: told[0]))
    collecting = asyncio.create_task(garbage_collection.collect_incrementally())
    await asyncio.sleep(0)
    yield told
    collecting.cancel()
    gc.unfreeze()
    gc.enable()


async def test_it_frees_the_young_soon(blocks: list[int]) -> None:
    dropped = weakref.ref(Cycle())
    await until(lambda: dropped() is None)


async def test_it_frees_the_old_once_memory_has_grown(blocks: list[int]) -> None:
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert old() is not None
    blocks[0] += garbage_collection._MIN_GROWTH_BLOCKS + 1
    await until(lambda: old() is None)


async def test_the_more_there_is_the_more_has_to_come_before_it_looks_at_all(blocks: list[int]) -> None:
    """Else the loop would stand still again and again while a large state is read."""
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
async def test_it_frees_the_old_when_something_has_ended_that_lived_long(blocks: list[int]) -> None:
    """As the streams to a manager that led until now: they are old, and each holds a connection."""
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
async def test_it_passes_over_the_program_for_good(blocks: list[int]) -> None:
    """To look at that, too, held up a new leader for twice as long."""
    kept = Cycle()
    passed_over = weakref.ref(kept)
    garbage_collection.freeze_startup_objects()
    del kept
    later = dropped_when_old()
    garbage_collection.CLOSED_CONNECTIONS.note(1000.0)
    await until(lambda: later() is None)
    assert passed_over() is not None


@pytest.mark.parametrize(
    "blocks", [{"_FULL_INTERVAL_S": 0.0, "_PAUSE_FACTOR": 1e9, "_ENDING_S": 0.0}], indirect=True
)
async def test_time_in_which_others_had_the_processor_does_not_put_off_the_next_look(
    blocks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage_collection, "time", SimpleNamespace(thread_time=lambda: 0.0))
    for _ in range(2):
        old = dropped_when_old()
        garbage_collection.CLOSED_CONNECTIONS.note(100.0)
        await until(lambda old=old: old() is None)


async def test_it_never_looks_at_the_objects_of_the_state(blocks: list[int]) -> None:
    state = new_state()
    transaction = Transaction(state)
    for number in range(20):
        transaction.put(types.Task(meta=types.Meta(id=f"t{number}"), service_id="s", node_id="n"))
    state.apply(1, transaction.command(Timestamp(seconds=1)).SerializeToString())
    await until(lambda: not any(map(gc.is_tracked, state.all(types.Task))))
    assert len(list(state.all(types.Task))) == 20


@pytest.mark.parametrize("blocks", [{"_AT_LEAST_EVERY_S": 0.2}], indirect=True)
async def test_an_index_that_becomes_part_of_a_cycle_is_freed_all_the_same(blocks: list[int]) -> None:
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
@pytest.mark.parametrize("what_comes", ["calm", "the end of its patience"])
async def test_it_does_not_look_at_all_while_the_loop_has_much_to_do(
    blocks: list[int], monkeypatch: pytest.MonkeyPatch, what_comes: str
) -> None:
    """As when a leader begins, which is just when old streams end."""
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
async def test_it_frees_the_old_after_some_time_though_nothing_is_known_to_have_ended(
    blocks: list[int],
) -> None:
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    await until(lambda: old() is None)
    assert blocks == [100]


async def test_nor_at_those_that_were_read_before_it_began() -> None:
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
