"""Keys in dispatcher sessions: which node gets which, how they are encrypted, and which reports count."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.dispatcher_bench import Bench, assigned, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unavailable
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.store.state import Transaction


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        yield made


async def test_key_report_during_registration_is_discarded(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[1], sending=1)

    async def slowly(raw: bytes, timeout_s: float = 5.0) -> object:
        bench.service.acks.put("node-w1", dispatcher.KeyReport(scopes=[before]))
        return bench.store.apply(bench.store.state.index + 1, raw)

    monkeypatch.setattr(bench.raft, "propose", slowly)
    await bench.worker(1).until(lambda a: True)
    assert bench.service.acks.of(GOSSIP_SCOPE) == {}


async def test_worker_gets_keys_only_encrypted(bench: Bench) -> None:
    worker = bench.worker(1)
    first = await worker.until(lambda a: True)
    await bench.put(assigned("a", "node-w1", "net-net"))
    second = await worker.until(lambda a: bool(a.tasks))
    assert [[each.scope for each in opened.keys] for opened in (first, second)] == [
        [GOSSIP_SCOPE],
        [GOSSIP_SCOPE, "net-net"],
    ]
    secrets = [epoch.secret for opened in (first, second) for scope in opened.keys for epoch in scope.epochs]
    assert not any(secret in sent for secret in secrets for sent in worker.wire)


async def test_node_drained_by_force_gets_no_tasks_or_network_keys(bench: Bench) -> None:
    """The keys are withdrawn before its tasks are orphaned, however slow its worker is."""
    await bench.put(assigned("a", "node-w1", "net-net"))
    worker = bench.worker(1)
    await worker.until(lambda a: len(a.keys) == 2)
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "drained_by_force", True))
    sent = await worker.until(lambda a: len(a.keys) == 1)
    assert [each.scope for each in sent.keys] == [GOSSIP_SCOPE]
    assert (list(sent.tasks), list(sent.networks)) == ([], [])


async def test_key_report_of_a_replaced_session_is_ignored(bench: Bench) -> None:
    """The report may have been in flight for a long time."""
    first = bench.worker(1, life=b"one life")
    await first.until(lambda a: bool(a.keys))
    second = bench.worker(1, life=b"one life")  # without proof, it could not replace a session that answers
    first.acknowledge()  # reaches the manager together with the second hello
    await second.until(lambda a: bool(a.keys))
    with pytest.raises(Unavailable):
        await first.ended()
    assert bench.service.acks.of(GOSSIP_SCOPE) == {}
    heard = asyncio.Event()
    bench.service.acks.on_change = heard.set
    second.acknowledge()
    async with asyncio.timeout(TIMEOUT_S):
        await heard.wait()
    assert bench.service.acks.of(GOSSIP_SCOPE)["node-w1"].sending == 1


async def test_a_key_is_withdrawn_with_the_last_task_and_not_before(bench: Bench) -> None:
    worker = bench.worker(1)
    await bench.put(assigned("t1", "node-w1", "net-net"))
    await worker.until(lambda a: len(a.tasks) == 1)

    def stop(transaction: Transaction) -> None:
        task = transaction.edit(bench.task("t1"))
        task.desired_state = types.TASK_STATE_SHUTDOWN
        transaction.put(task)

    await bench.change(stop)
    stopping = await worker.until(lambda a: a.tasks[0].task.desired_state == types.TASK_STATE_SHUTDOWN)
    assert len(stopping.networks) == 1
    worker.report("t1", types.TASK_STATE_SHUTDOWN)
    over = await worker.until(lambda a: not a.tasks)
    assert [keys.scope for keys in over.keys] == [GOSSIP_SCOPE]


async def test_a_key_report_counts_for_scopes_that_exist(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    heard = asyncio.Event()
    bench.service.acks.on_change = heard.set
    worker.say(
        keys=dispatcher.KeyReport(
            scopes=[
                dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[1], sending=1),
                dispatcher.ScopeReport(scope="nonsense", installed=[1], sending=1),
            ]
        )
    )
    async with asyncio.timeout(TIMEOUT_S):
        await heard.wait()
    assert bench.service.acks.of(GOSSIP_SCOPE)["node-w1"].sending == 1
    assert bench.service.acks.of("nonsense") == {}


async def test_a_new_session_has_acknowledged_nothing_yet(bench: Bench) -> None:
    """The node may have been rebooted meanwhile."""
    before = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[1], sending=1)
    bench.service.acks.put("node-w1", dispatcher.KeyReport(scopes=[before]))
    await bench.worker(1).until(lambda a: True)
    assert bench.service.acks.of(GOSSIP_SCOPE) == {}


async def test_peers_expect_no_probes_from_a_restarting_worker(bench: Bench) -> None:
    await bench.put(assigned("a", "node-w1", "net-net"), assigned("b", "node-w2", "net-net"))
    worker = bench.worker(1)
    await worker.until(lambda a: [e.down for each in a.networks for e in each.peers] == [False])
    await bench.edit(
        types.Node, "node-w2", lambda n: setattr(n.capabilities, "departure", types.DEPARTURE_RESTART)
    )
    await worker.until(lambda a: [e.down for each in a.networks for e in each.peers] == [True])
