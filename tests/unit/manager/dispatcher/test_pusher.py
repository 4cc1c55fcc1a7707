"""The order in which assignments are sent: in rounds, except that small task changes go first."""

import asyncio
from collections.abc import Callable
from itertools import pairwise

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import assigned
from tests.unit.obedient_worker import KEY_OFFER

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.dispatcher import pusher as dispatcher_pusher
from swarmnet.manager.dispatcher.assignment import Assignments, NodeAssignment
from swarmnet.manager.dispatcher.node_queries import NodeQueries
from swarmnet.manager.dispatcher.pusher import Pusher
from swarmnet.manager.dispatcher.session import WorkerSession
from swarmnet.manager.store import Store

NODES = [f"node-w{n}" for n in range(1, 101)]


@pytest.fixture(autouse=True)
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prepare each node in one event loop iteration, however slow the machine is."""
    monkeypatch.setattr(dispatcher_pusher, "_PREPARING_S", TIMEOUT_S)


class _Session(WorkerSession):
    def __init__(self, node_id: str, offered: Callable[[str], None]) -> None:
        super().__init__(node_id, KEY_OFFER)
        self._offered_to = offered

    def offer(self, assignment: NodeAssignment) -> None:
        assert assignment.base.node_id == self.node_id
        self._offered_to(self.node_id)


class Bench:
    """A network with a task on each node. `when` maps a count of sent assignments to an action to
    run then."""

    def __init__(self) -> None:
        self.store = Store(new_state(), lambda: local.NOW)
        self.store.attach(local.LocalRaft(self.store))
        nodes = (local.node(f"w{n}", n) for n in range(1, len(NODES) + 1))
        tasks = (assigned(f"t-{node}", node, "net-net") for node in NODES)
        local.fill(self.store.state, *nodes, local.network("net"), *tasks)
        self.pushed: list[str] = []
        self.when: dict[int, Callable[[], object]] = {}
        self._changes: list[asyncio.Task[None]] = []
        sessions = {node_id: _Session(node_id, self._note) for node_id in NODES}
        self.pusher = Pusher(self.store, lambda: (), sessions, lambda _: None)

    def _note(self, node_id: str) -> None:
        self.pushed.append(node_id)
        if (act := self.when.pop(len(self.pushed), None)) is not None:
            act()

    def change(self, decide: Callable[[Transaction], None]) -> None:
        self._changes.append(asyncio.create_task(self.store.transact(decide)))


def _remove_the_last(transaction: Transaction) -> None:
    last = transaction.get(types.Task, f"t-{NODES[-1]}")
    assert last is not None
    transaction.remove(last)


async def test_question_about_a_change_follows_its_assignment() -> None:
    store, sessions = Bench().store, {NODES[-1]: WorkerSession(NODES[-1], KEY_OFFER)}
    pusher, messages = Pusher(store, lambda: (), sessions, lambda _: None), sessions[NODES[-1]].messages()
    question = dispatcher.Question(applied=dispatcher.AppliedQuestion())
    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        running = group.create_task(pusher.run())
        assert (await anext(messages)).assignment.tasks
        await store.transact(_remove_the_last)
        asking = group.create_task(NodeQueries(sessions, pusher.flush).ask(sessions, question))
        kinds = [(await anext(messages)).WhichOneof("message") for _ in range(2)]
        running.cancel()
        asking.cancel()
    assert kinds == ["assignment", "question"]


async def test_new_task_overtakes_a_round_of_peer_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dispatcher_pusher, "SLICE_S", 0.0)  # one urgent and one other node per iteration
    bench, over = Bench(), asyncio.Event()
    count = len(NODES)
    bench.when = {
        count: lambda: bench.change(_remove_the_last),
        count + 10: lambda: bench.change(lambda t: t.put(assigned("new", bench.pushed[-9], "net-net"))),
        2 * count: over.set,
    }
    running = asyncio.create_task(bench.pusher.run())
    async with asyncio.timeout(TIMEOUT_S):
        await over.wait()
    running.cancel()
    assert sorted(bench.pushed[:count]) == sorted(NODES)
    had_its_turn = bench.pushed[count + 1]
    assert had_its_turn in bench.pushed[count + 10 : count + 40]


@pytest.mark.parametrize(("parts", "sessions"), [(1000, 8), (6, 3)])  # each has a task and a network
async def test_few_sessions_get_an_assignment_per_iteration(
    parts: int, sessions: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher_pusher, "_PUSHED_PARTS", parts)
    monkeypatch.setattr(dispatcher_pusher, "SLICE_S", TIMEOUT_S)  # however quickly it is put together
    bench, over = Bench(), asyncio.Event()
    turns: list[int] = []

    async def count() -> None:
        while len(bench.pushed) < len(NODES):
            turns.append(len(bench.pushed))
            await asyncio.sleep(0)
        over.set()

    async with asyncio.timeout(TIMEOUT_S):
        running = [asyncio.create_task(each) for each in (count(), bench.pusher.run())]
        await over.wait()
    for task in running:
        task.cancel()
    assert max(after - before for before, after in pairwise([*turns, len(NODES)])) == sessions


async def test_assignments_wait_while_a_control_loop_has_the_turn() -> None:
    """Together they would block a new leader's event loop for too long."""
    bench, over = Bench(), asyncio.Event()
    bench.when = {len(NODES): over.set}
    async with asyncio.timeout(TIMEOUT_S):
        async with bench.store.turns._free:
            running = asyncio.create_task(bench.pusher.run())
            for _ in NODES:
                await asyncio.sleep(0)
            assert 0 < len(bench.pushed) < len(NODES)
        await over.wait()
    running.cancel()


def _on_twenty_networks() -> Store:
    store = Store(new_state(), lambda: local.NOW)
    networks = [local.network(f"n{n}", f"10.0.{n}.0/24", n) for n in range(1, 21)]
    tasks = (assigned(f"t-{each.name}", NODES[0], each.meta.id) for each in networks)
    local.fill(store.state, local.node("w1", 1), *networks, *tasks)
    return store


async def test_a_node_on_many_networks_takes_many_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher_pusher, "_PREPARING_S", 0.0)  # one network or task in a turn
    session, given, turns = WorkerSession(NODES[0], KEY_OFFER), [], 0
    monkeypatch.setattr(session, "offer", given.append)
    pusher = Pusher(_on_twenty_networks(), lambda: (), {NODES[0]: session}, lambda _: None)
    running = asyncio.create_task(pusher.run())
    while not given and turns < 1000:
        turns += 1
        await asyncio.sleep(0)
    running.cancel()
    assert turns >= 40
    assert len(given[0].networks) == 20


def test_preparation_ends_even_if_all_networks_keep_changing() -> None:
    state = _on_twenty_networks().state
    assignments, turns = Assignments(state, ()), 1
    while not assignments.prepare(NODES[0], lambda: False) and turns < 1000:
        turns += 1
        for network in list(state.all(types.Network)):
            local.edit(
                state, types.Network, network.meta.id, lambda each, n=turns: each.labels.update(n=str(n))
            )
            assignments.note([Event(types.Network, network, state.get(types.Network, network.meta.id))])
    assert turns == 40  # each network has a task
    sent = assignments.of(assignments.node(NODES[0])).networks.values()
    assert [each.network.labels["n"] for each in sent] == [str(turns)] * 20


def test_preparation_of_a_removed_node_is_dropped() -> None:
    state = _on_twenty_networks().state
    assignments, node = Assignments(state, ()), state.get(types.Node, NODES[0])
    assert not assignments.prepare(NODES[0], lambda: False)
    local.remove(state, types.Node, NODES[0])
    assignments.note([Event(types.Node, node, None)])
    assert not assignments._unprepared
