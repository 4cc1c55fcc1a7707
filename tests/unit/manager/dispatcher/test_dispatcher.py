"""Dispatcher sessions: what a worker is sent, which of its reports are accepted, and how a session ends."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from tests.support.permissive import SoundUplink
from tests.support.waiting import until
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import MANAGERS, Bench, assigned, new_worker, running
from tests.unit.obedient_worker import LOCAL_PEER, ObedientWorker, keys_of

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument, NotLeader, SwarmnetError, Unavailable
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.dispatcher import node_queries
from swarmnet.manager.dispatcher import pusher as dispatcher_pusher
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.dispatcher.liveness import Liveness
from swarmnet.manager.dispatcher.registration import register
from swarmnet.manager.dispatcher.statuses import Statuses
from swarmnet.manager.identity import Caller, CallerRole, set_caller


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        yield made


async def fails(awaitable: Awaitable[object], kind: type[SwarmnetError]) -> str:
    with pytest.raises(kind) as raised:
        await awaitable
    return raised.value.message


async def test_hello_registers_the_node_as_ready(bench: Bench) -> None:
    worker = bench.worker(1)
    first = await worker.until(lambda a: True)
    node = bench.node(1)
    assert (node.state, node.hostname, node.address) == (types.NODE_STATE_READY, "w1", "192.0.2.1:7946")
    assert node.capabilities.esp
    assert (first.sequence, first.node_id, first.node_index) == (1, "node-w1", 1)
    assert list(first.managers) == list(MANAGERS)
    assert first.heartbeat_period_ms == 5000
    assert [keys.scope for keys in first.keys] == [GOSSIP_SCOPE]
    assert list(first.tasks) == list(first.networks) == []


async def test_worker_without_tasks_learns_whether_any_network_needs_esp(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: not a.needs_no_esp)
    await bench.edit(types.Network, "net-net", lambda network: setattr(network, "encrypted", False))
    await worker.until(lambda a: a.needs_no_esp)
    await bench.put(local.network("other", "10.0.9.0/24", 9))
    await worker.until(lambda a: not a.needs_no_esp)


async def test_assignment_has_only_the_nodes_own_tasks_and_keys(bench: Bench) -> None:
    workers = [bench.worker(n) for n in (1, 2, 3)]
    for worker in workers:
        await worker.until(lambda a: len(a.gossip_peers) == 2)
    await bench.put(assigned("t1", "node-w1", "net-net"), assigned("t2", "node-w2", "net-net"))
    mine = await workers[0].until(lambda a: len(a.networks) == 1)
    assert [(t.task.meta.id, t.service_name) for t in mine.tasks] == [("t1", "web")]
    assert [(p.node_id, p.node_index, p.data_path_address) for p in mine.networks[0].peers] == [
        ("node-w2", 2, "192.0.2.2")
    ]
    assert {k.scope: len(k.epochs[0].secret) for k in mine.keys} == {GOSSIP_SCOPE: 32, "net-net": 32}
    assert [keys.scope for keys in workers[2].latest.keys] == [GOSSIP_SCOPE]


async def test_status_report_updates_the_task_without_a_new_assignment(bench: Bench) -> None:
    worker, other = bench.worker(1), bench.worker(2)
    await bench.put(assigned("t1", "node-w1"))
    await worker.until(lambda a: len(a.tasks) == 1 and len(a.gossip_peers) == 1)
    sent = len(worker.received)
    worker.report("t1", types.TASK_STATE_PREPARING)
    worker.report("t1", types.TASK_STATE_RUNNING, "ready")
    await bench.until(lambda: bench.task("t1").message == "ready")
    waiting = types.Task(eviction_wait="kv.1 is down", eviction_wait_is_quorum=True)
    waiting.MergeFrom(bench.task("t1"))
    await bench.put(waiting)
    await bench.put(assigned("t2", "node-w2"))
    await other.until(lambda a: len(a.tasks) == 1)
    assert len(worker.received) == sent


@pytest.mark.slow
async def test_changes_in_quick_succession_are_coalesced(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher_pusher, "COALESCE_S", 1.0)  # a busy machine is slow to make 20 changes
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    sent, began = len(worker.received), asyncio.get_running_loop().time()
    for number in range(20):
        await bench.put(assigned(f"t{number}", "node-w1"))
        await asyncio.sleep(0)
    await worker.until(lambda a: len(a.tasks) == 20)
    periods = (asyncio.get_running_loop().time() - began) // dispatcher_pusher.COALESCE_S
    assert len(worker.received) <= sent + max(2, 1 + periods)


@pytest.mark.slow
async def test_a_second_session_ends_the_first(bench: Bench) -> None:
    first = bench.worker(1)
    await first.until(lambda a: True)
    second = bench.worker(1)
    await second.until(lambda a: True)
    assert "another session" in await fails(first.ended(), Unavailable)
    await bench.put(assigned("t1", "node-w1"))
    await second.until(lambda a: len(a.tasks) == 1)


async def test_leave_marks_the_node_down_and_rotates_the_gossip_key(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    worker.say(leave=dispatcher.Leave())
    await worker.ended()
    assert (bench.node(1).state, bench.node(1).message) == (types.NODE_STATE_DOWN, "it left the swarm")
    scope = bench.store.state.get(types.KeyScope, GOSSIP_SCOPE)
    assert scope is not None
    assert (scope.again, scope.reason) == (True, "node left")


async def test_removed_node_is_notified_in_its_session_and_on_reconnect(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    await bench.change(lambda t: t.remove(bench.node(1)))
    await worker.ended()
    assert "removed" in worker.removed
    again = bench.worker(1)
    await again.ended()
    assert "removed" in again.removed
    assert again.received == []


async def test_key_reports_of_a_removed_node_are_dropped(bench: Bench) -> None:
    """This also holds if its session ended earlier, as it has for a node that is down."""
    worker, _ = (bench.worker(number, obeys=True) for number in (1, 2))
    reports = partial(bench.service.acks.of, GOSSIP_SCOPE)
    await until(lambda: reports().keys() == {"node-w1", "node-w2"})
    worker.say(leave=dispatcher.Leave())
    await worker.ended()
    await bench.change(lambda t: t.remove(bench.node(1)))
    await until(lambda: reports().keys() == {"node-w2"})


async def test_a_silent_node_is_down_after_three_heartbeats(bench: Bench) -> None:
    silent, talking = bench.worker(1), bench.worker(2)
    await silent.until(lambda a: True)
    await talking.until(lambda a: True)
    for _ in range(2):
        bench.now += 7
        reported = asyncio.Event()
        bench.service.acks.on_change = reported.set
        talking.acknowledge()
        await reported.wait()
    bench.now, began = bench.now + 2, datetime.now(UTC)
    await bench.edit(types.Node, "node-w3", lambda n: n.labels.update(wake="loop"))
    await bench.until(lambda: bench.node(1).state == types.NODE_STATE_DOWN)
    since = datetime.strptime(bench.node(1).message + "+0000", "no heartbeat since %Y-%m-%d %H:%M:%S UTC%z")
    assert began - timedelta(seconds=17) <= since <= datetime.now(UTC) - timedelta(seconds=16)
    assert bench.node(2).state == types.NODE_STATE_READY
    assert "marked down" in await fails(silent.ended(), Unavailable)


async def test_down_node_keeps_the_networks_that_it_reported_or_was_sent_since(bench: Bench) -> None:
    worker = bench.worker(1)
    first = await worker.until(lambda a: True)
    inventory = {"tag": first.inventory_tag, "namespaces": ["sn-left"]}
    worker.say(keys=dispatcher.KeyReport(scopes=[{"scope": GOSSIP_SCOPE}], inventory=inventory))
    await until(lambda: bench.service.acks.of(GOSSIP_SCOPE))
    await bench.put(assigned("t1", "node-w1", "net-net"))
    await worker.until(lambda a: len(a.networks) == 1)
    await bench.change(lambda t: t.remove(bench.task("t1")))
    bench.now += 16
    await bench.edit(types.Node, "node-w3", lambda n: n.labels.update(wake="loop"))
    await bench.until(lambda: bench.node(1).state == types.NODE_STATE_DOWN)
    assert bench.node(1).last_networks.namespaces == ["sn-left", "sn-net-net"]


async def test_leader_change_ends_sessions_with_the_reason(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    bench.service.close_sessions(NotLeader("m2 leads"))
    assert await fails(worker.ended(), NotLeader) == "m2 leads"
    assert await fails(bench.worker(1).ended(), NotLeader) == "m2 leads"


async def test_two_live_nodes_cannot_have_one_data_path_address(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    impostor = ObedientWorker(bench.service, "w2", 1)
    impostor.node_id = "node-w2"
    assert "is already used by node w1" in await fails(impostor.ended(), AlreadyExists)


async def test_data_path_addresses_are_of_one_ip_version(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    other = bench.worker(2, data_path_address="fd00::2")
    assert "is of another IP version than 192.0.2.1 of node w1" in await fails(other.ended(), InvalidArgument)


async def test_peers_learn_which_nodes_use_udp_encapsulation(bench: Bench) -> None:
    mine = bench.worker(1)
    await bench.worker(2, data_path_udp=True).until(lambda a: True)
    await bench.put(assigned("t1", "node-w1", "net-net"), assigned("t2", "node-w2", "net-net"))
    assignment = await mine.until(lambda a: any(p.data_path_udp for n in a.networks for p in n.peers))
    assert [peer.node_id for peer in assignment.networks[0].peers] == ["node-w2"]


async def test_answers_are_matched_to_their_questions(bench: Bench) -> None:
    one, two = bench.worker(1), bench.worker(2)
    for worker in (one, two):
        await worker.until(lambda a: True)
    asked = asyncio.create_task(
        bench.service.queries.ask(["node-w1", "node-w2", "node-w3"], dispatcher.Question())
    )
    for worker, text in ((two, "second"), (one, "first")):
        question = await worker.question()
        worker.say(answer=dispatcher.Answer(id=question.id + 1000, error="to nobody"))
        worker.say(answer=dispatcher.Answer(id=question.id, error=text))
    answers = await asked
    assert {node: each.error for node, each in answers.items()} == {
        "node-w1": "first",
        "node-w2": "second",
        "node-w3": "it has no session with the managers",
    }


async def test_unanswered_question_times_out(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_queries, "NODE_QUERY_TIMEOUT_S", 0.05)
    await bench.worker(1).until(lambda a: True)
    answers = await bench.service.queries.ask(["node-w1"], dispatcher.Question())
    assert answers["node-w1"].error == "no answer within 8 s"


def hello(**changed: object) -> dispatcher.WorkerMessage:
    fields: dict[str, object] = {
        "hostname": "w1",
        "gossip_address": "192.0.2.1:7946",
        "data_path_address": "192.0.2.1",
        "capabilities": local.capabilities(),
        **keys_of(1),
    }
    return dispatcher.WorkerMessage(hello=dispatcher.Hello(**{**fields, **changed}))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "messages",
    [
        [],
        [dispatcher.WorkerMessage(heartbeat=dispatcher.Heartbeat())],
        [dispatcher.WorkerMessage()],
        [hello(hostname="a b")],
        [hello(data_path_address="everywhere")],
        [hello(gossip_address="192.0.2.1")],
        [hello(gossip_address="192.0.2.1:70000")],
        [hello(capabilities=types.NodeCapabilities(images=["x" * 1000] * 70))],
        [hello(key_offer=b"")],
        [hello(key_offer=b"short")],
        [hello(key_offer=bytes(32))],
        [hello(), hello()],
        [hello(), dispatcher.WorkerMessage()],
    ],
)
async def test_invalid_session_is_refused(bench: Bench, messages: list[dispatcher.WorkerMessage]) -> None:
    async def outgoing() -> AsyncIterator[dispatcher.WorkerMessage]:
        for message in messages:
            yield message

    set_caller(Caller("node-w1", CallerRole.WORKER))
    with pytest.raises(InvalidArgument):
        async for _ in bench.service.Session(outgoing(), LOCAL_PEER):
            pass


def test_node_that_reconnects_while_being_marked_unknown_ends_up_ready() -> None:
    """The registration finds the node ready and changes nothing. The liveness pass that missed it commits
    later.
    """
    hello = dispatcher.Hello(hostname="w1", gossip_address="192.0.2.1:7946", data_path_address="192.0.2.1")
    state, liveness = new_state(), Liveness(SoundUplink())
    local.fill(state, new_worker("w1", 1))
    _commit(state, lambda transaction: register(transaction, "node-w1", hello))
    _commit(state, lambda transaction: liveness.plan(transaction, 0.0))
    liveness_pass = Transaction(state)
    liveness.plan(liveness_pass, 5.0)
    assert _commit(state, lambda transaction: register(transaction, "node-w1", hello)) is None
    liveness.record_contact("node-w1", 5.0)
    state.apply(state.index + 1, _encoded(liveness_pass))
    assert [node.state for node in state.all(types.Node)] == [types.NODE_STATE_UNKNOWN]
    _commit(state, lambda transaction: liveness.plan(transaction, 5.0))
    assert [(node.state, node.message) for node in state.all(types.Node)] == [(types.NODE_STATE_READY, "")]


@pytest.mark.parametrize(
    ("source", "own", "nat"),
    [
        ("203.0.113.7", ["192.0.2.1"], "203.0.113.7"),
        ("%5B::ffff:203.0.113.7%5D", ["192.0.2.1"], "203.0.113.7"),
        ("203.0.113.7", ["192.0.2.1", "203.0.113.7"], ""),
        ("203.0.113.7", [], ""),
        ("127.0.0.1", ["192.0.2.1"], ""),
        ("unix:", ["192.0.2.1"], ""),
    ],
)
def test_a_session_from_an_address_that_the_host_lacks_shows_nat(source, own, nat) -> None:
    hello = dispatcher.Hello(hostname="w1", data_path_address="192.0.2.1", host_addresses=own)
    local.fill(state := new_state(), new_worker("w1", 1))
    _commit(state, lambda transaction: register(transaction, "node-w1", hello, None, source))
    assert [each.nat_address for each in state.all(types.Node)] == [nat]


def _encoded(transaction: Transaction) -> bytes:
    command = transaction.command(stamp(local.NOW))
    return command.SerializeToString() if command is not None else b""


def _commit(state: State, decide: Callable[[Transaction], object]) -> object:
    """Apply the transaction and return the outcome, or None if it changes nothing."""
    transaction = Transaction(state)
    decide(transaction)
    raw = _encoded(transaction)
    return state.apply(state.index + 1, raw) if raw else None


def test_gossip_seeds_are_the_next_ready_nodes_on_the_ring() -> None:
    state = new_state()
    local.fill(state, *(local.node(f"w{n}", n) for n in range(8, 0, -1)))
    local.edit(state, types.Node, "node-w8", lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    sixth = state.get(types.Node, "node-w6")
    assert sixth is not None
    seeds = Assignments(state, ()).of(sixth).base.gossip_peers
    assert [each.node_id for each in seeds] == [f"node-w{n}" for n in (7, 1, 2, 3, 4)]


def status(task_id: str, state: types.TaskState.ValueType, message: str = "") -> dispatcher.TaskStatus:
    return dispatcher.TaskStatus(task_id=task_id, state=state, message=message, exit_code=3)


def test_status_is_accepted_only_from_the_tasks_node_and_only_forward() -> None:
    state = new_state()
    local.fill(state, assigned("t", "node-w1"))
    statuses = Statuses(state)
    assert not statuses.offer("node-w2", [status("t", types.TASK_STATE_RUNNING)])
    assert not statuses.offer("node-w1", [status("unknown", types.TASK_STATE_RUNNING)])
    assert not statuses.offer("node-w1", [status("t", types.TASK_STATE_ORPHANED)])
    assert not statuses.offer("node-w1", [status("t", types.TASK_STATE_REMOVE)])
    assert statuses.offer("node-w1", [status("t", types.TASK_STATE_FAILED, "exit status 3")])
    assert statuses.offer("node-w1", [status("t", types.TASK_STATE_RUNNING)])
    local.settle(state, statuses.plan)
    (task,) = state.all(types.Task)
    assert (task.state, task.message, task.exit_code) == (types.TASK_STATE_FAILED, "exit status 3", 3)
    assert not statuses.offer("node-w1", [status("t", types.TASK_STATE_REJECTED)])


def test_long_status_message_is_truncated() -> None:
    state = new_state()
    local.fill(state, assigned("t", "node-w1"))
    statuses = Statuses(state)
    statuses.offer("node-w1", [status("t", types.TASK_STATE_FAILED, "x" * 1_000_000)])
    local.settle(state, statuses.plan)
    (task,) = state.all(types.Task)
    assert len(task.message) == 1000


async def test_promotion_starts_when_the_nodes_last_task_has_ended(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    await bench.put(assigned("t1", "node-w1"))
    await worker.until(lambda a: bool(a.tasks))
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "desired_role", types.ROLE_MANAGER))
    assert not Assignments(bench.store.state, MANAGERS).of(bench.node(1)).base.become_manager
    worker.report("t1", types.TASK_STATE_SHUTDOWN)
    await worker.until(lambda a: a.become_manager)


async def test_promoted_node_is_notified_in_its_session_and_on_reconnect(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "role", types.ROLE_MANAGER))
    await worker.ended()
    assert worker.removed == "this node is a manager now"
    again = bench.worker(1)
    await again.ended()
    assert again.removed == "this node is a manager now"


async def test_capabilities_can_change_during_a_session(bench: Bench) -> None:
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    fresh = local.capabilities(images=["host"], manager=True)
    worker.say(capabilities=fresh)
    await bench.until(lambda: bench.node(1).capabilities == fresh)
    worker.say(capabilities=types.NodeCapabilities(images=["x" * 65536]))
    with pytest.raises(InvalidArgument, match="above the limit"):
        await worker.ended()


async def test_demotion_completes_when_the_worker_registers(bench: Bench) -> None:
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "demoted", True))
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    await bench.worker(1).until(lambda a: True)
    assert (bench.node(1).demoted, bench.node(1).state) == (False, types.NODE_STATE_READY)


def test_container_id_is_stored_only_if_it_is_one() -> None:
    state = new_state()
    local.fill(state, assigned("t", "node-w1"))
    statuses = Statuses(state)
    for reported, id_ in ((types.TASK_STATE_RUNNING, "c" * 64), (types.TASK_STATE_FAILED, "../x")):
        statuses.offer("node-w1", [dispatcher.TaskStatus(task_id="t", state=reported, container_id=id_)])
        local.settle(state, statuses.plan)
        assert [(each.state, each.container_id) for each in state.all(types.Task)] == [(reported, "c" * 64)]
