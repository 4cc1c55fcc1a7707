"""A host that was put back to an earlier moment: who finds it out, and what follows."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.dispatcher_bench import Bench, assigned, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.dispatcher.restored_workers import RestoredWorkers


def hello(life: bytes = b"one", spoken: int = 0, ledger: int = 0) -> dispatcher.Hello:
    return dispatcher.Hello(life=life, spoken=spoken, ledger=ledger)


def heard(moments: RestoredWorkers, *ledgers: int) -> None:
    for ledger in ledgers:
        keys = dispatcher.KeyReport(ledger=ledger)
        moments.heard("w1", 1, dispatcher.WorkerMessage(keys=keys))


def test_who_goes_on_was_not_put_back() -> None:
    moments = RestoredWorkers()
    assert not moments.meet("w1", 1, hello())
    heard(moments, 3, 4)
    assert not moments.meet("w1", 1, hello(spoken=2, ledger=4))
    assert not moments.meet("w1", 1, hello(b"another process", ledger=4))
    assert not moments.meet("w1", 1, dispatcher.Hello())


def test_what_is_under_way_when_a_new_session_begins_is_not_counted_twice() -> None:
    moments = RestoredWorkers()
    moments.meet("w1", 1, hello())
    assert not moments.meet("w1", 2, hello(spoken=3))
    heard(moments, 0, 0, 0)
    assert not moments.meet("w1", 3, hello(spoken=3))


def test_a_process_that_has_said_less_than_was_heard_was_put_back_with_its_memory() -> None:
    moments = RestoredWorkers()
    moments.meet("w1", 1, hello(ledger=4))
    heard(moments, 0, 0, 0)
    assert moments.meet("w1", 1, hello(spoken=2, ledger=4)) > 4
    number = moments.meet("w1", 1, hello(spoken=2, ledger=5))
    assert number > 5, "the session before may have failed"
    assert not moments.meet("w1", 1, hello(spoken=2, ledger=number))


def test_a_ledger_that_is_behind_was_put_back_with_its_disk_and_hears_so_until_it_goes_on() -> None:
    moments = RestoredWorkers()
    moments.meet("w1", 1, hello())
    heard(moments, 9)
    assert moments.meet("w1", 1, hello(b"two", ledger=6)) > 9
    number = moments.meet("w1", 1, hello(b"three", ledger=10))
    assert number > 10, "what it changed before it heard so does not count"
    assert not moments.meet("w1", 1, hello(b"three", ledger=number))


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        await made.put(assigned("t1", "node-w1", "net-net"))
        yield made


@pytest.mark.slow
async def test_its_networks_are_rekeyed_and_it_hears_why(bench: Bench) -> None:
    def phases() -> set[int]:
        scopes = [bench.store.state.get(types.KeyScope, each) for each in ("gossip", "net-net")]
        return {each.again for each in scopes if each is not None}

    first = bench.worker(1, life=b"one", ledger=9)
    assert (await first.until(lambda a: bool(a.networks))).put_back == 0
    assert phases() == {False}
    second = bench.worker(1, life=b"two", ledger=7)
    assert (await second.until(lambda a: bool(a.networks))).put_back > 9
    assert phases() == {True}


async def test_nothing_of_a_session_that_is_over_is_kept_as_it_holds_keys(bench: Bench) -> None:
    worker = bench.worker(1, life=b"one", ledger=9)
    await worker.until(lambda a: bool(a.keys))
    kept = weakref.ref(bench.service._sessions["node-w1"])
    worker.hang_up()
    await worker.ended()
    gc.collect()
    assert kept() is None


async def test_what_is_known_of_a_node_goes_with_it_also_if_it_was_silent(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone, forget = asyncio.Event(), RestoredWorkers.forget
    monkeypatch.setattr(RestoredWorkers, "forget", lambda *which: (forget(*which), gone.set()))
    worker = bench.worker(1, life=b"one", ledger=9)
    await worker.until(lambda a: bool(a.keys))
    worker.hang_up()
    await worker.ended()
    assert "node-w1" in bench.service._restored_workers._latest
    await bench.change(lambda transaction: transaction.remove(bench.node(1)))
    async with asyncio.timeout(TIMEOUT_S):
        await gone.wait()
    assert "node-w1" not in bench.service._restored_workers._latest
