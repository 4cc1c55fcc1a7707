"""Detection of workers whose host was restored from a snapshot, and the rekeying that follows."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.dispatcher_bench import Bench, assigned, running
from tests.unit.obedient_worker import KEY_OFFER

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.dispatcher.admission import Admission, Counters
from swarmnet.manager.dispatcher.session import WorkerSession


def hello(life: bytes = b"one", spoken: int = 0, ledger: int = 0) -> dispatcher.Hello:
    return dispatcher.Hello(life=life, spoken=spoken, ledger=ledger)


def report_ledgers(counters: Counters, *ledgers: int) -> None:
    for ledger in ledgers:
        keys = dispatcher.KeyReport(ledger=ledger)
        counters.count(dispatcher.WorkerMessage(keys=keys))


def test_worker_with_advancing_counters_is_not_restored() -> None:
    counters = Counters()
    assert not counters.check(hello())
    report_ledgers(counters, 3, 4)
    assert not counters.check(hello(spoken=2, ledger=4))
    assert not counters.check(hello(b"another process", ledger=4))


async def test_messages_in_flight_at_a_new_session_are_not_counted_twice(bench: Bench) -> None:
    admission = bench.service.admission
    first, second, third = (WorkerSession("node-w1", KEY_OFFER) for _ in range(3))
    async with admission.admit(first, hello()), admission.admit(second, hello(spoken=3)):
        admission.record_contact(first, dispatcher.WorkerMessage())
        async with admission.admit(third, hello(spoken=3)):
            assert (second.put_back, third.put_back) == (0, 0)


def test_lower_message_count_shows_a_memory_restore() -> None:
    counters = Counters()
    counters.check(hello(ledger=4))
    report_ledgers(counters, 0, 0, 0)
    assert counters.check(hello(spoken=2, ledger=4)) > 4
    number = counters.check(hello(spoken=2, ledger=5))
    assert number > 5, "the session before may have failed"
    assert not counters.check(hello(spoken=2, ledger=number))


def test_lower_ledger_shows_a_disk_restore_until_the_worker_applies_it() -> None:
    counters = Counters()
    counters.check(hello())
    report_ledgers(counters, 9)
    assert counters.check(hello(b"two", ledger=6)) > 9
    number = counters.check(hello(b"three", ledger=10))
    assert number > 10, "changes made before it learned of the restore do not count"
    assert not counters.check(hello(b"three", ledger=number))


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        await made.put(assigned("t1", "node-w1", "net-net"))
        yield made


@pytest.mark.slow
async def test_restored_worker_is_notified_and_its_networks_are_rekeyed(bench: Bench) -> None:
    def phases() -> set[int]:
        scopes = [bench.store.state.get(types.KeyScope, each) for each in ("gossip", "net-net")]
        return {each.again for each in scopes if each is not None}

    first = bench.worker(1, life=b"one", ledger=9)
    assert (await first.until(lambda a: bool(a.networks))).put_back == 0
    assert phases() == {False}
    second = bench.worker(1, life=b"two", ledger=7)
    assert (await second.until(lambda a: bool(a.networks))).put_back > 9
    assert phases() == {True}


async def test_ended_session_is_freed_because_it_holds_keys(bench: Bench) -> None:
    worker = bench.worker(1, life=b"one", ledger=9)
    await worker.until(lambda a: bool(a.keys))
    kept = weakref.ref(bench.service._sessions["node-w1"])
    worker.hang_up()
    await worker.ended()
    gc.collect()
    assert kept() is None


async def test_counters_of_a_removed_node_are_dropped_without_a_session(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone, forget = asyncio.Event(), Admission.forget
    monkeypatch.setattr(Admission, "forget", lambda *which: (forget(*which), gone.set()))
    worker = bench.worker(1, life=b"one", ledger=9)
    await worker.until(lambda a: bool(a.keys))
    worker.hang_up()
    await worker.ended()
    assert "node-w1" in bench.service.admission._workers
    await bench.change(lambda transaction: transaction.remove(bench.node(1)))
    async with asyncio.timeout(TIMEOUT_S):
        await gone.wait()
    assert "node-w1" not in bench.service.admission._workers
