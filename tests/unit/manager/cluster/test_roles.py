"""The role manager reconciles desired roles with Raft's membership."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotLeader, SwarmnetError
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.manager.cluster import role_manager as role_manager_module
from swarmnet.manager.cluster.role_manager import RoleManager
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager
from swarmnet.manager.raft.member import Member
from swarmnet.manager.store import Store

ME = "node-m1"
MANAGER, WORKER, NONE = types.ROLE_MANAGER, types.ROLE_WORKER, types.ROLE_UNSPECIFIED


@dataclass
class Members:
    """A fake Raft membership. `remove` first raises each of `failures`."""

    ids: list[str]
    down: set[str] = field(default_factory=set)
    removed: list[str] = field(default_factory=list)
    failures: list[SwarmnetError] = field(default_factory=list)

    def members(self) -> dict[str, Member]:
        return {each: Member(each, f"192.0.2.9:{each[-1]}", "") for each in self.ids}

    def reachable(self, node_id: str) -> bool:
        return node_id not in self.down

    async def remove(self, node_id: str) -> None:
        if self.failures:
            raise self.failures.pop(0)
        if node_id == ME:
            raise NotLeader("this manager leads, and is handing over")
        self.ids.remove(node_id)
        self.removed.append(node_id)


def manager(name: str, index: int, desired: types.Role.ValueType = NONE) -> types.Node:
    return types.Node(
        meta=types.Meta(id=f"node-{name}"),
        role=MANAGER,
        desired_role=desired,
        hostname=name,
        index=index,
        state=types.NODE_STATE_READY,
        address=f"192.0.2.9:{name[-1]}",
        bootstrap_address="192.0.2.9:2378",
    )


def make(members: Members, *nodes: types.Node) -> tuple[Store, RoleManager]:
    store = Store(new_state(), lambda: local.NOW)
    store.attach(local.LocalRaft(store))
    local.fill(store.state, *nodes, local.network("net"))
    return store, RoleManager(store, members, ME)


def node(store: Store, name: str) -> types.Node:
    node = store.state.get(types.Node, f"node-{name}")
    assert node is not None
    return node


def rekeyed(store: Store) -> set[str]:
    return {scope.meta.id for scope in store.state.all(types.KeyScope) if scope.again}


async def test_nothing_is_written_without_a_pending_role_change() -> None:
    members = Members([ME, "node-m2"])
    store, roles = make(members, manager("m1", 1), manager("m2", 2), local.node("w1", 3))
    before = store.state.index
    await roles.reconcile()
    assert (store.state.index, members.removed) == (before, [])


async def test_worker_becomes_a_manager_once_it_is_a_raft_member() -> None:
    members = Members([ME])
    promoted = local.node("w3", 3, desired_role=MANAGER, bootstrap_address="192.0.2.3:2378")
    store, roles = make(members, manager("m1", 1), promoted, local.node("w4", 4))
    await roles.reconcile()
    assert (node(store, "w3").role, node(store, "w3").desired_role) == (WORKER, MANAGER)
    members.ids.append("node-w3")
    await roles.reconcile()
    made = node(store, "w3")
    assert (made.role, made.desired_role, made.index) == (MANAGER, NONE, 3)
    assert (made.address, made.bootstrap_address) == ("192.0.2.9:3", "192.0.2.9:2378")
    assert (made.data_path_address, made.HasField("capabilities")) == ("", False)
    assert rekeyed(store) == {GOSSIP_SCOPE}


async def test_demoted_manager_becomes_a_worker_and_every_key_is_replaced() -> None:
    members = Members([ME, "node-m2", "node-m3"])
    store, roles = make(members, manager("m1", 1), manager("m2", 2, WORKER), manager("m3", 3))
    await roles.reconcile()
    assert members.removed == ["node-m2"]
    made = node(store, "m2")
    assert (made.role, made.desired_role, made.state) == (WORKER, NONE, types.NODE_STATE_DOWN)
    assert (made.demoted, made.address, made.bootstrap_address) == (True, "", "")
    assert made.message.startswith("demoted: no swarmnet-worker has taken over")
    local.settle(store.state, KeyManager(Acknowledgements(store.state)).plan)
    assert {each.meta.id: each.epochs[-1].number for each in store.state.all(types.KeyScope)} == {
        GOSSIP_SCOPE: 2,
        "net-net": 2,
    }


async def test_host_manager_id_is_cleared_when_that_manager_leaves() -> None:
    members = Members([ME, "node-m2"])
    colocated = [local.node(f"w{i}", i, host_manager_id=f"node-m{i - 2}") for i in (3, 4, 5)]
    store, roles = make(members, manager("m1", 1), manager("m2", 2), *colocated)
    await roles.reconcile()
    assert [node(store, f"w{i}").host_manager_id for i in (3, 4, 5)] == [ME, "node-m2", ""]
    local.edit(store.state, types.Node, "node-m2", lambda each: setattr(each, "desired_role", WORKER))
    await roles.reconcile()
    assert [node(store, f"w{i}").host_manager_id for i in (3, 4, 5)] == [ME, "", ""]


async def test_managers_are_removed_one_at_a_time_and_the_leader_last() -> None:
    members = Members([ME, "node-m2", "node-m3", "node-m4"])
    nodes = [manager("m1", 1, WORKER), manager("m2", 2, WORKER), manager("m3", 3, WORKER), manager("m4", 4)]
    _, roles = make(members, *nodes)
    await roles.reconcile()
    assert members.removed == ["node-m2"]
    await roles.reconcile()
    assert members.removed == ["node-m2", "node-m3"]
    with pytest.raises(NotLeader):
        await roles.reconcile()


async def test_new_leader_records_its_predecessors_removal() -> None:
    store, roles = make(Members([ME]), manager("m1", 1), manager("m2", 2, WORKER))
    await roles.reconcile()
    assert node(store, "m2").role == WORKER


async def test_cancelled_promotion_removes_the_raft_member() -> None:
    members = Members([ME, "node-w3"])
    store, roles = make(members, manager("m1", 1), local.node("w3", 3, desired_role=WORKER))
    await roles.reconcile()
    assert members.removed == ["node-w3"]
    left = node(store, "w3")
    assert (left.role, left.desired_role, left.state) == (WORKER, NONE, types.NODE_STATE_READY)
    assert not left.demoted


async def test_demotion_waits_while_it_would_break_the_quorum() -> None:
    members = Members([ME, "node-m2", "node-m3"], down={"node-m3"})
    store, roles = make(members, manager("m1", 1), manager("m2", 2, WORKER), manager("m3", 3))
    with pytest.raises(FailedPrecondition, match="would leave 1 of 2 managers reachable"):
        await roles.reconcile()
    assert members.removed == []
    members.down.clear()
    await roles.reconcile()
    assert node(store, "m2").role == WORKER


async def test_managers_new_address_is_recorded() -> None:
    members = Members([ME, "node-m2"])
    moved = manager("m2", 2)
    moved.address, moved.bootstrap_address = "198.51.100.7:2", "198.51.100.7:9378"
    store, roles = make(members, manager("m1", 1), moved)
    await roles.reconcile()
    assert node(store, "m2").address == "192.0.2.9:2"
    assert node(store, "m2").bootstrap_address == "192.0.2.9:9378"


@pytest.mark.parametrize(("down", "stranded"), [(set(), False), ({"node-m3"}, True)])
async def test_workers_are_stranded_when_no_reachable_manager_kept_its_address(
    down: set[str], stranded: bool
) -> None:
    """Two managers have moved. The third kept its address, and is up or down."""
    members = Members([ME, "node-m2", "node-m3"], down=down)
    managers = [manager(f"m{number}", number) for number in (1, 2, 3)]
    for moved in managers[:2]:
        moved.address = f"198.51.100.7:{moved.index}"
    store, roles = make(members, *managers)
    await roles.reconcile()
    assert next(iter(store.state.all(types.Cluster))).stranded is stranded


async def test_loop_retries_after_a_failure_and_ends_with_leadership(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(role_manager_module, "_POLL_S", (0.001, 0.001))
    members = Members([ME, "node-m2"])
    members.failures = [FailedPrecondition("another manager is just joining or leaving")]
    store, roles = make(members, manager("m1", 1), manager("m2", 2))
    running = asyncio.create_task(roles.run())
    _set_desired_role(store, "m2", WORKER)
    await _until(store, lambda: node(store, "m2").role == WORKER)
    members.ids.append("node-m3")
    local.put(store.state, manager("m3", 3))
    _set_desired_role(store, "m1", WORKER)
    async with asyncio.timeout(TIMEOUT_S):
        await running
    assert members.removed == ["node-m2"]


def _set_desired_role(store: Store, name: str, role: types.Role.ValueType) -> None:
    local.edit(store.state, types.Node, f"node-{name}", lambda each: setattr(each, "desired_role", role))


async def _until(store: Store, holds: Callable[[], bool]) -> None:
    with store.subscribe(types.Node) as changes:
        async with asyncio.timeout(TIMEOUT_S):
            while not holds():
                await changes.next()


@pytest.mark.parametrize("role", [MANAGER, WORKER])
@pytest.mark.parametrize("desired", [NONE, MANAGER, WORKER])
@pytest.mark.parametrize("member", [True, False])
async def test_every_starting_state_converges_to_the_desired_role(
    role: types.Role.ValueType, desired: types.Role.ValueType, *, member: bool
) -> None:
    """Only joining Raft stays pending, because the node does that itself."""
    members = Members([ME, "node-m3", *(["node-x2"] if member else [])])
    start = manager("x2", 2, desired) if role == MANAGER else local.node("x2", 2, desired_role=desired)
    store, roles = make(members, manager("m1", 1), manager("m3", 3), start)
    for _ in range(3):
        await roles.reconcile()
    before = store.state.index
    await roles.reconcile()
    assert store.state.index == before
    x2, is_member = node(store, "x2"), "node-x2" in members.ids
    assert wanted_role(x2) == (desired or role)
    must_join = wanted_role(x2) == MANAGER and not is_member
    assert x2.desired_role == (MANAGER if must_join and role == WORKER else NONE) or (
        must_join and x2.role == MANAGER
    )
    assert is_member is (member and wanted_role(x2) == MANAGER)
    if not must_join:
        assert x2.role == wanted_role(x2)


async def test_worker_state_changes_do_not_wake_the_role_manager(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(role_manager_module, "_POLL_S", (60.0, 60.0))
    store, roles = make(Members([ME]), manager("m1", 1), local.node("w2", 2), local.node("w3", 3))
    passes = asyncio.Queue[int]()
    reconcile = roles.reconcile

    async def counted() -> None:
        await reconcile()
        passes.put_nowait(store.state.index)

    monkeypatch.setattr(roles, "reconcile", counted)
    running = asyncio.create_task(roles.run())
    async with asyncio.timeout(TIMEOUT_S):
        await passes.get()
        for name in ("w2", "w3"):
            down = _down(node(store, name))
            await store.transact(lambda t, each=down: t.put(each))  # type: ignore[misc]
            for _ in range(50):
                await asyncio.sleep(0)  # long enough for a pass to have run
        assert passes.empty()
        await store.transact(lambda t: t.put(_wanted(node(store, "w2"))))
        await passes.get()
    running.cancel()


def _down(worker: types.Node) -> types.Node:
    changed = types.Node()
    changed.CopyFrom(worker)
    changed.state = types.NODE_STATE_DOWN
    return changed


def _wanted(worker: types.Node) -> types.Node:
    changed = types.Node()
    changed.CopyFrom(worker)
    changed.desired_role = MANAGER
    return changed
