"""A manager frees what only cycles hold: the young soon, the old once it pays to look."""

from __future__ import annotations

import asyncio
import gc
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import pytest_asyncio
from tests.unit.raft_cluster import until

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.state import State
from swarmnet.manager import garbage
from swarmnet.manager.store import Store


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest_asyncio.fixture
async def blocks(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> AsyncIterator[list[int]]:
    """What the collector takes for the memory in use, while it runs."""
    told = [100]
    for name, value in getattr(request, "param", {}).items():
        monkeypatch.setattr(garbage, name, value)
    monkeypatch.setattr(garbage, "ENDS", garbage.Ends())
    monkeypatch.setattr(garbage, "_PASSED_OVER", garbage._PassedOver())
    monkeypatch.setattr(garbage, "sys", SimpleNamespace(getallocatedblocks=lambda: told[0]))
    collecting = asyncio.create_task(garbage.collect_in_portions())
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
    blocks[0] += garbage._MANY + 1
    await until(lambda: old() is None)


async def test_the_more_there_is_the_more_has_to_come_before_it_looks_at_all(blocks: list[int]) -> None:
    """Else the loop would stand still again and again while a large state is read."""
    blocks[0] = 10 * garbage._MANY
    first = dropped_when_old()
    await until(lambda: first() is None)
    second = dropped_when_old()
    blocks[0] += 2 * garbage._MANY
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert second() is not None


def dropped_when_old() -> weakref.ref[Cycle]:
    kept = Cycle()
    gc.collect()
    return weakref.ref(kept)


@pytest.mark.parametrize("blocks", [{"_ALL_EVERY_S": 0.0, "_REST": 0.0, "_ENDING_S": 0.0}], indirect=True)
async def test_it_frees_the_old_when_something_has_ended_that_lived_long(blocks: list[int]) -> None:
    """As the streams to a manager that led until now: they are old, and each holds a connection."""
    kept = Cycle()
    old = weakref.ref(kept)
    gc.collect()
    del kept
    young = weakref.ref(Cycle())
    await until(lambda: young() is None)
    assert old() is not None
    garbage.ENDS.note(100.0)
    await until(lambda: old() is None)
    assert blocks == [100]


@pytest.mark.parametrize("blocks", [{"_ALL_EVERY_S": 0.0, "_REST": 0.0, "_ENDING_S": 0.0}], indirect=True)
async def test_it_passes_over_a_whole_state_until_something_has_ended_that_was_there_before(
    blocks: list[int],
) -> None:
    store, following = Store(), ExitStack()
    changes = following.enter_context(store.subscribe(types.Cluster))
    task = asyncio.create_task(garbage.pass_over_states(changes))
    following.callback(task.cancel)
    await asyncio.sleep(0)
    kept, at_first = Cycle(), gc.get_freeze_count()
    passed_over = weakref.ref(kept)
    store.restore(State().freeze()())
    await until(lambda: gc.get_freeze_count() > at_first)
    del kept
    later = dropped_when_old()
    garbage.ENDS.note(0.0, least_s=0.0)
    await until(lambda: later() is None)
    assert passed_over() is not None
    garbage.ENDS.note(1000.0)
    await until(lambda: passed_over() is None)
    following.close()


@pytest.mark.parametrize("blocks", [{"_ALL_EVERY_S": 0.0, "_REST": 1e9, "_ENDING_S": 0.0}], indirect=True)
async def test_time_in_which_others_had_the_processor_does_not_put_off_the_next_look(
    blocks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage, "time", SimpleNamespace(monotonic=time.monotonic, thread_time=lambda: 0.0))
    for _ in range(2):
        old = dropped_when_old()
        garbage.ENDS.note(100.0)
        await until(lambda old=old: old() is None)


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
