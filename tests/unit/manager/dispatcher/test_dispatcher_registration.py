"""Worker registration: single workers, reconnect storms, and two hosts with one identity."""

import asyncio
from collections.abc import AsyncIterator
from ipaddress import ip_address

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import Bench, assigned, new_worker, running
from tests.unit.obedient_worker import LOCAL_PEER, ObedientWorker
from tests.unit.rewording import reword

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unavailable
from swarmnet.core.identity.node_status import has_left, is_refused
from swarmnet.core.orchestrator.leader_contact import Unconfirmed, contact_after
from swarmnet.manager.dispatcher.admission import NEW_REASON_S, QUIET_S, RETURN_S
from swarmnet.manager.dispatcher.registration import DataPathAddresses
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.store import Store

READY, UNKNOWN, DOWN = types.NODE_STATE_READY, types.NODE_STATE_UNKNOWN, types.NODE_STATE_DOWN


class LateRaft(local.LocalRaft):
    """A Raft that returns some time after applying a command, when everything that the command
    woke has run."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.commands = 0

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object:
        self.commands += 1
        outcome = await super().propose(command, timeout_s)
        await asyncio.sleep(0.005)
        return outcome


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with running() as made:
        yield made


@pytest.fixture
def raft(bench: Bench) -> LateRaft:
    made = LateRaft(bench.store)
    bench.store.attach(made)
    return made


class States:
    """The sequence of states that a node has had since this object was created."""

    def __init__(self, bench: Bench, number: int) -> None:
        self._node_id = f"node-w{number}"
        self._index = bench.store.state.index
        self._bench = bench

    def seen(self) -> list[types.NodeState.ValueType]:
        events = self._bench.store.since(self._index, (types.Node,))
        assert events is not None
        states = [
            e.new.state for e in events if isinstance(e.new, types.Node) and e.new.meta.id == self._node_id
        ]
        return [state for n, state in enumerate(states) if n == 0 or states[n - 1] != state]


async def test_joining_node_becomes_ready_in_one_commit(bench: Bench, raft: LateRaft) -> None:
    states, commands = States(bench, 1), raft.commands
    await bench.worker(1).until(lambda a: True)
    assert states.seen() == [READY]
    assert raft.commands == commands + 1


@pytest.mark.slow
async def test_unconfirmed_worker_is_refused_until_an_operator_confirms_it(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)

    def set_unconfirmed(node: types.Node, *, unconfirmed: bool = True) -> None:
        node.unconfirmed = unconfirmed

    local.edit(bench.store.state, types.Node, "node-w1", set_unconfirmed)
    with pytest.raises(FailedPrecondition, match="restored from a backup"):
        await bench.worker(1).ended()
    local.edit(
        bench.store.state, types.Node, "node-w1", lambda node: set_unconfirmed(node, unconfirmed=False)
    )
    await bench.worker(1).until(lambda a: True)


async def test_unconfirmed_worker_learns_which_tasks_get_no_successor(bench: Bench) -> None:
    tasks = {name: assigned(name, "node-w1") for name in ("web", "db", "dns", "stopping-db")}
    tasks["other-db"] = assigned("other-db", "node-w2")
    tasks["db"].spec.stateful = tasks["stopping-db"].spec.stateful = tasks["other-db"].spec.stateful = True
    tasks["dns"].spec.addresses.add(network="net")
    tasks["stopping-db"].desired_state = types.TASK_STATE_SHUTDOWN
    await bench.put(*tasks.values())
    await bench.edit(types.Node, "node-w1", lambda node: setattr(node, "unconfirmed", True))
    with pytest.raises(FailedPrecondition) as refusal:
        await bench.worker(1).ended()
    assert contact_after([refusal.value]) == Unconfirmed(frozenset({"db", "dns"}))


async def test_returning_node_is_not_marked_down_again(bench: Bench, raft: LateRaft) -> None:
    first = bench.worker(1)
    await first.until(lambda a: True)
    bench.now += 31  # long enough for the other nodes to time out, too
    bench.service._watch.wake()
    with pytest.raises(Unavailable, match="marked down"):
        await first.ended()
    bench.now += 30
    states, commands = States(bench, 1), raft.commands
    again = bench.worker(1)
    await again.until(lambda a: True)
    again.acknowledge()
    bench.service._watch.wake()
    await bench.put(local.network("other"))  # the woken loop has run after this
    assert states.seen() == [READY]
    assert raft.commands == commands + 2
    assert not again.session.done()


async def test_after_a_change_of_leader_a_registration_costs_no_commit(bench: Bench, raft: LateRaft) -> None:
    for number in (1, 2, 3):
        await bench.worker(number).until(lambda a: True)
    bench.service.close_sessions(FailedPrecondition("another leads"))
    states, commands = States(bench, 1), raft.commands
    bench.service.begin()
    bench.service._watch.wake()
    for number in (1, 2, 3):
        await bench.worker(number).until(lambda a: True)
    assert states.seen() == []
    assert raft.commands == commands


async def test_registrations_that_come_together_are_committed_together(bench: Bench, raft: LateRaft) -> None:
    await bench.put(*(new_worker(f"w{n}", n) for n in range(4, 154)))
    commands = raft.commands
    workers = [bench.worker(number) for number in range(4, 154)]
    for worker in workers:
        await worker.until(lambda a: True)
    assert {bench.node(n).state for n in range(4, 154)} == {READY}
    assert raft.commands - commands <= 4


async def test_refused_registration_does_not_fail_its_batch(bench: Bench) -> None:
    others = [bench.worker(1), bench.worker(2)]
    thief = bench.worker(3, data_path_address="192.0.2.1")
    for worker in others:
        await worker.until(lambda a: True)
    with pytest.raises(AlreadyExists, match="is already used by node"):
        await thief.ended()
    assert bench.node(3).state == UNKNOWN


async def test_batched_registrations_must_use_one_ip_version(bench: Bench) -> None:
    first, other = bench.worker(1), bench.worker(2, data_path_address="fd00::2")
    await first.until(lambda a: True)
    with pytest.raises(InvalidArgument, match="another IP version"):
        await other.ended()


async def test_node_shows_its_refusal_reason_until_it_registers(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    with pytest.raises(InvalidArgument, match="another IP version"):
        await bench.worker(2, data_path_address="fd00::2").ended()
    await bench.until(lambda: "fd00::2 is of another IP version" in bench.node(2).message)
    bench.now += NEW_REASON_S
    await bench.edit(types.Node, "node-w2", lambda n: setattr(n, "state", DOWN))
    with pytest.raises(AlreadyExists, match="is already used by node"):
        await bench.worker(2, data_path_address="192.0.2.1").ended()
    await bench.until(lambda: "192.0.2.1 is already used by node w1" in bench.node(2).message)
    bench.now += NEW_REASON_S
    with pytest.raises(InvalidArgument, match="bad addresses"):
        await bench.worker(2, data_path_address="here").ended()
    await bench.until(lambda: "bad addresses" in bench.node(2).message)
    await bench.worker(2).until(lambda a: True)
    assert (bench.node(2).state, bench.node(2).message) == (READY, "")


@pytest.mark.parametrize("address", ["here:7946", "192.0.2.2", "[192.0.2.2]:7946", "192.0.2.2:0"])
async def test_invalid_gossip_address_is_refused(bench: Bench, address: str) -> None:
    with pytest.raises(InvalidArgument, match="bad addresses"):
        await bench.worker(2, gossip_address=address).ended()


async def test_a_data_path_address_with_an_ipv6_zone_is_refused(bench: Bench) -> None:
    with pytest.raises(InvalidArgument, match="bad addresses"):
        await bench.worker(2, data_path_address="fe80::1%any text").ended()


async def test_stored_refusal_reason_is_truncated(bench: Bench) -> None:
    """Otherwise the command would be too large, and no silent node could be marked down."""
    await bench.worker(2).until(lambda a: True)
    await bench.edit(types.Node, "node-w2", lambda n: setattr(n, "state", DOWN))
    with pytest.raises(InvalidArgument, match="invalid host name"):
        await bench.worker(2, hostname="?" * 600_000).ended()
    await bench.until(lambda: "invalid host name" in bench.node(2).message)
    assert len(bench.node(2).message) < 1000


async def test_connection_that_breaks_before_its_hello_records_no_refusal(bench: Bench) -> None:
    for number in (1, 2):
        await bench.worker(number).until(lambda a: True)
        await bench.edit(types.Node, f"node-w{number}", lambda n: setattr(n, "state", DOWN))

    async def nothing() -> AsyncIterator[dispatcher.WorkerMessage]:
        for message in ():
            yield message

    async def speak() -> None:
        set_caller(Caller("node-w1", CallerRole.WORKER))
        async for _ in bench.service.Session(nothing(), LOCAL_PEER):
            pass

    with pytest.raises(InvalidArgument, match="before its hello"):
        await asyncio.create_task(speak())
    with pytest.raises(InvalidArgument, match="bad addresses"):
        await bench.worker(2, data_path_address="here").ended()
    await bench.until(lambda: "bad addresses" in bench.node(2).message)
    assert "hello" not in bench.node(1).message


async def test_addresses_are_compared_in_canonical_form(bench: Bench) -> None:
    await bench.worker(1, data_path_address="fd00::1").until(lambda a: True)
    with pytest.raises(AlreadyExists, match="is already used by node w1"):
        await bench.worker(2, data_path_address="fd00:0:0::01").ended()


async def test_the_address_of_a_node_that_is_down_or_has_moved_is_free(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "state", DOWN))
    await bench.worker(2, data_path_address="192.0.2.1").until(lambda a: True)
    await bench.edit(types.Node, "node-w2", lambda n: setattr(n, "data_path_address", "192.0.2.2"))
    await bench.worker(3, data_path_address="192.0.2.1").until(lambda a: True)


@pytest.mark.parametrize("swarm", [10, 1000])
async def test_registration_cost_does_not_grow_with_the_swarm(
    bench: Bench, swarm: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for first in range(10, swarm, 100):
        numbers = range(first, min(first + 100, swarm))
        await bench.put(
            *(local.node(f"w{n}", n, data_path_address=f"198.18.{n >> 8}.{n & 255}") for n in numbers)
        )
    await bench.worker(1).until(lambda a: True)
    read: list[str] = []

    def counted(address: str) -> object:
        read.append(address)
        return ip_address(address)

    monkeypatch.setattr("swarmnet.manager.dispatcher.registration.ip_address", counted)
    await bench.worker(2).until(lambda a: True)
    assert len(read) <= 4


async def test_node_changes_are_consumed_without_registrations(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken = asyncio.Event()
    catch_up = DataPathAddresses.catch_up

    def noted(addresses: DataPathAddresses) -> None:
        catch_up(addresses)
        taken.set()

    monkeypatch.setattr(DataPathAddresses, "catch_up", noted)
    await bench.edit(types.Node, "node-w2", lambda n: n.labels.update(a="b"))
    async with asyncio.timeout(TIMEOUT_S):
        await taken.wait()


def clone(bench: Bench, number: int) -> ObedientWorker:
    """Connect a second host with this node's identity."""
    return bench.worker(number, data_path_address="192.0.2.77", gossip_address="192.0.2.77:7946")


async def refuse_clone(copy: ObedientWorker, original: ObedientWorker) -> None:
    """Answer the probe that the copy causes, and check that it is refused."""
    assert (await original.question()).WhichOneof("question") is None
    original.say(heartbeat=dispatcher.Heartbeat())
    with pytest.raises(FailedPrecondition, match="from another host: w1 at") as refused:
        await copy.ended()
    assert "swarm leave --force" in refused.value.hint
    assert not copy.received


async def events_of(bench: Bench, action: str) -> list[types.Event]:
    return [each for each in bench.store.state.all(types.Event) if each.action == action]


async def test_node_that_takes_another_nodes_hostname_is_flagged(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    await bench.worker(2, hostname="w1").until(lambda a: True)
    assert (bench.node(1).name_taken, bench.node(2).name_taken) == (False, True)
    bench.service.close_sessions(Unavailable("another leads"))
    bench.service.begin()
    await bench.worker(2, hostname="w1").until(lambda a: True)
    assert bench.node(2).name_taken
    await bench.edit(types.Node, "node-w2", lambda node: setattr(node, "state", DOWN))
    await bench.worker(2).until(lambda a: True)
    assert (bench.node(2).hostname, bench.node(2).name_taken) == ("w2", False)


async def test_duplicate_node_is_refused_while_the_original_answers(bench: Bench) -> None:
    original = bench.worker(1)
    await original.until(lambda a: True)
    await refuse_clone(clone(bench, 1), original)
    for _ in range(3):
        bench.now += 2
        heard = asyncio.Event()
        bench.service.acks.on_change = heard.set
        original.acknowledge()
        await heard.wait()
        with pytest.raises(FailedPrecondition):  # a known duplicate gains nothing from the original's silence
            await clone(bench, 1).ended()
    assert not original.session.done()
    await bench.until(lambda: "192.0.2.77" in bench.node(1).message)
    assert (bench.node(1).state, bench.node(1).data_path_address) == (READY, "192.0.2.1")
    assert "swarm leave --force" in bench.node(1).message
    (event,) = await events_of(bench, "duplicate")
    assert (list(event.nodes), event.subjects[0].name) == (["node-w1"], "w1")
    assert event.attributes["address"] == "192.0.2.77"


async def test_duplicate_warning_is_cleared_when_the_duplicate_is_gone(bench: Bench) -> None:
    original = bench.worker(1)
    await original.until(lambda a: True)
    await refuse_clone(clone(bench, 1), original)
    bench.now += 2
    original.acknowledge()
    await bench.until(lambda: bool(bench.node(1).message))
    for _ in range(30):
        bench.now += 2
        original.acknowledge()
        await asyncio.sleep(0)
    bench.service._watch.wake()
    await bench.until(lambda: not bench.node(1).message)
    assert len(await events_of(bench, "duplicate")) == 1


async def test_duplicate_that_reaches_a_new_leader_first_is_refused(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    bench.service.close_sessions(FailedPrecondition("another leads"))
    bench.service.begin()
    copy = clone(bench, 1)
    await bench.worker(2).until(lambda a: True)  # the copy would have been let in by now
    original = bench.worker(1)
    await original.until(lambda a: True)
    await refuse_clone(copy, original)


@pytest.mark.parametrize("orderly", [True, False])
@pytest.mark.slow
async def test_host_with_a_new_address_is_admitted_before_it_times_out(
    bench: Bench, *, orderly: bool
) -> None:
    """This also holds while its old stream is still open, as it is when the old address has disappeared."""
    first = bench.worker(1)
    await first.until(lambda a: True)
    if orderly:
        first.hang_up()
        await first.ended()
    moved = clone(bench, 1)
    await bench.worker(2).until(lambda a: True)
    assert not moved.received
    bench.now += RETURN_S
    await moved.until(lambda a: True)
    assert (bench.node(1).state, bench.node(1).data_path_address) == (READY, "192.0.2.77")
    assert not await events_of(bench, "duplicate")


async def test_a_node_that_was_down_may_come_back_from_anywhere(bench: Bench) -> None:
    first = bench.worker(1)
    await first.until(lambda a: True)
    await bench.edit(types.Node, "node-w1", lambda n: setattr(n, "state", DOWN))
    with pytest.raises(Unavailable, match="marked down"):
        await first.ended()
    await clone(bench, 1).until(lambda a: True)


async def test_refusal_is_shown_with_its_remedy_unless_the_worker_is_ready(bench: Bench) -> None:
    await bench.worker(1).until(lambda a: True)
    before = bench.node(1)
    for node_id in ("node-w1", "node-w2"):
        bench.service.admission.record_refusal(node_id, InvalidArgument("why", hint="Do this."))
    await bench.until(lambda: bench.node(2).message == "refused: why. Do this.")
    assert bench.node(1) == before
    await bench.worker(2).until(lambda a: True)
    assert not bench.node(2).message


async def test_changing_reasons_cost_one_write_per_interval(bench: Bench, raft: LateRaft) -> None:
    for number in range(20):
        with pytest.raises(InvalidArgument):
            await bench.worker(1, data_path_address=f"bad{number}").ended()
        await bench.until(lambda: "bad0" in bench.node(1).message)
    assert raft.commands == 1
    bench.now += NEW_REASON_S
    bench.worker(1, data_path_address="worse")
    await bench.until(lambda: "worse" in bench.node(1).message)


async def test_refusal_of_a_manager_is_cleared_also_by_the_next_leader(bench: Bench) -> None:
    await bench.edit(types.Node, "node-w1", lambda node: setattr(node, "role", types.ROLE_MANAGER))
    bench.service.admission.record_refusal("node-w1", InvalidArgument("why"))
    await bench.until(lambda: bench.node(1).message == "refused: why")
    bench.service.begin()
    bench.now += QUIET_S
    bench.service._watch.wake()
    await bench.until(lambda: not bench.node(1).message)


async def test_reworded_refusal_and_departure_keep_their_meaning(bench, monkeypatch):
    reword(monkeypatch)
    worker = bench.worker(1)
    await worker.until(lambda a: True)
    worker.say(leave=dispatcher.Leave())
    bench.service.admission.record_refusal("node-w2", InvalidArgument("why"))
    await bench.until(lambda: bench.node(1).message and bench.node(2).message)
    assert has_left(bench.node(1))
    assert is_refused(bench.node(2))
