"""Role changes: promotion and demotion requests, certificate issuance, and outdated certificates."""

from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, FakeManagers, make_api, make_swarm, named
from tests.unit.manager_listeners import ROOT

from swarmnet.api.v1 import ca_pb2, raft_pb2, store_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    FailedPrecondition,
    Internal,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
)
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.host.node.identity import new_key, signing_request
from swarmnet.manager.ca.authority import Subject, subject_of
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager
from swarmnet.manager.raft.member import Joined, LogEnd, Member
from swarmnet.manager.raft.transport.service import RaftService
from swarmnet.manager.server.bootstrap import CertificateService, Issuer
from swarmnet.manager.server.role_check import check_may_join, check_recognized
from swarmnet.manager.server.server import AUTHORITY, BOOTSTRAP, CONTROL, DISPATCHER
from swarmnet.manager.store import Store
from swarmnet.manager.transitions.role_change import RoleChange, RoleChangeFile

MANAGER, WORKER, NONE = types.ROLE_MANAGER, types.ROLE_WORKER, types.ROLE_UNSPECIFIED
READY, DOWN, UNKNOWN = types.NODE_STATE_READY, types.NODE_STATE_DOWN, types.NODE_STATE_UNKNOWN
IDLE = types.NodeCapabilities(manager=True)
CONTEXT: Any = None


def node(store: Store, name: str) -> types.Node:
    node = store.state.get(types.Node, f"node-{name}")
    assert node is not None
    return node


def swarm(*managers: str) -> Store:
    """Return the swarm of `make_swarm` with these additional managers."""
    made = make_swarm()
    local.edit(made.state, types.Node, "node-w1", lambda each: each.capabilities.MergeFrom(IDLE))
    for index, name in enumerate(managers, 20):
        node = types.Node(meta=types.Meta(id=f"node-{name}"), role=MANAGER, hostname=name, index=index)
        local.put(made.state, node)
    return made


def managers_with(**managers: bool) -> FakeManagers:
    return FakeManagers({HERE: True} | {f"node-{name}": up for name, up in managers.items()})


async def request_role(store: Store, managers: FakeManagers, name: str, role: types.Role.ValueType) -> None:
    await named("UpdateNode", name, role=role)(make_api(store, managers))


# Desired roles


async def test_desired_role_is_stored_and_can_be_reverted() -> None:
    store = swarm()
    await request_role(store, managers_with(m2=True), "w1", MANAGER)
    assert (node(store, "w1").role, node(store, "w1").desired_role) == (WORKER, MANAGER)
    await request_role(store, managers_with(m2=True), "w1", WORKER)
    assert wanted_role(node(store, "w1")) == WORKER


@pytest.mark.parametrize(
    ("up", "name", "message"),
    [
        ({}, "m1", "attempting to demote the last manager of the swarm"),
        ({"m2": False}, "m1", "demoting m1 would leave 0 of 1 managers reachable, and a swarm of 1 needs 1"),
        (
            {"m2": True, "m3": False},
            "m2",
            "demoting m2 would leave 1 of 2 managers reachable, and a swarm of",
        ),
        (
            {"m2": True, "m3": False, "m4": False, "m5": True},
            "m2",
            "demoting m2 would leave 2 of 4 managers reachable, and a swarm of 4 needs 3 to agree",
        ),
    ],
)
async def test_demotion_that_would_lose_quorum_is_rejected(
    up: dict[str, bool], name: str, message: str
) -> None:
    store = swarm("m3", "m4", "m5")
    before = store.state.index
    with pytest.raises(FailedPrecondition) as refused:
        await request_role(store, managers_with(**up), name, WORKER)
    assert refused.value.message.startswith(message)
    assert refused.value.hint
    assert store.state.index == before


@pytest.mark.parametrize(
    ("up", "name"),
    [
        ({"m2": True}, "m1"),
        ({"m2": False}, "m2"),
        ({"m2": True, "m3": False}, "m3"),
        ({"m2": True, "m3": False, "m4": True, "m5": True}, "m2"),
    ],
)
async def test_demotion_is_allowed_if_quorum_remains(up: dict[str, bool], name: str) -> None:
    store = swarm("m3", "m4", "m5")
    await request_role(store, managers_with(**up), name, WORKER)
    assert node(store, name).desired_role == WORKER


async def test_managers_being_demoted_do_not_count_toward_quorum() -> None:
    store, managers = swarm("m3"), managers_with(m2=True, m3=True)
    await request_role(store, managers, "m2", WORKER)
    await request_role(store, managers, "m3", WORKER)
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await request_role(store, managers, "m1", WORKER)


async def test_demotion_does_not_conflict_with_worker_changes() -> None:
    store, managers = swarm(), managers_with(m2=True)
    raft, proposals = local.LocalRaft(store), list[bytes]()
    outer = raft.propose

    async def propose(command: bytes, timeout_s: float = 5.0) -> object:
        proposals.append(command)
        local.edit(store.state, types.Node, "node-w1", lambda each: setattr(each, "message", "busy"))
        return await outer(command, timeout_s)

    raft.propose = propose  # type: ignore[method-assign]
    store.attach(raft)
    await request_role(store, managers, "m2", WORKER)
    assert (len(proposals), node(store, "m2").desired_role) == (1, WORKER)


async def test_concurrent_demotions_cannot_remove_the_last_manager() -> None:
    """Another demotion commits between this one's decision and its command, forcing a retry."""
    store, managers = swarm(), managers_with(m2=True)
    raft = local.LocalRaft(store)
    outer = raft.propose

    async def propose(command: bytes, timeout_s: float = 5.0) -> object:
        raft.propose = outer  # type: ignore[method-assign]
        await request_role(store, managers, "m2", WORKER)
        return await outer(command, timeout_s)

    raft.propose = propose  # type: ignore[method-assign]
    store.attach(raft)
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await request_role(store, managers, "m1", WORKER)
    assert node(store, "m1").desired_role == NONE


@pytest.mark.parametrize(
    ("role", "desired", "state", "idle"),
    list(product((MANAGER, WORKER), (NONE, MANAGER, WORKER), (READY, DOWN, UNKNOWN), (False, True))),
)
async def test_only_ready_workers_with_an_idle_manager_daemon_can_be_promoted(
    role: types.Role.ValueType,
    desired: types.Role.ValueType,
    state: types.NodeState.ValueType,
    *,
    idle: bool,
) -> None:
    store = swarm()
    made = local.node("x", 30, desired_role=desired, state=state, message="its words")
    made.role, made.state = role, state
    made.capabilities.manager, made.capabilities.manager_reason = idle, "" if idle else "no daemon"
    local.put(store.state, made)
    if (desired or role) == MANAGER:
        expected = ""
    elif role == MANAGER:
        expected = "node x is being demoted"
    elif state != READY:
        expected = "node x is not ready and cannot become a manager: its words"
    else:
        expected = "" if idle else "node x cannot become a manager: no daemon"
    try:
        await request_role(store, managers_with(m2=True, x=True), "x", MANAGER)
        message = ""
    except FailedPrecondition as error:
        message = error.message
    assert message == expected
    assert (wanted_role(node(store, "x")) == MANAGER) is (expected == "")


@pytest.mark.parametrize("role", [NONE, 3, 99, -1])
async def test_unknown_role_is_rejected(role: int) -> None:
    with pytest.raises(InvalidArgument, match="unknown role"):
        await request_role(swarm(), managers_with(), "w1", role)  # type: ignore[arg-type]


async def test_node_removal_also_removes_the_raft_member() -> None:
    store, managers = swarm(), managers_with(w2=False)
    await named("RemoveNode", "w2", force=True)(make_api(store, managers))
    assert "node-w2" not in managers.known
    assert store.state.get(types.Node, "node-w2") is None


async def test_manager_removal_rotates_all_keys() -> None:
    store = swarm()
    await named("RemoveNode", "m2")(make_api(store, managers_with()))
    local.settle(store.state, KeyManager(Acknowledgements(store.state)).plan)
    assert {scope.epochs[-1].number for scope in store.state.all(types.KeyScope)} == {2}


# Certificates


def authority(**fields: Any) -> tuple[Store, CertificateService]:
    """Return a store and a certificate service for the node "node-x"."""
    store = Store(new_state())
    store.attach(local.LocalRaft(store))
    local.fill(store.state, types.Node(meta=types.Meta(id="node-x"), **fields))
    local.edit(
        store.state,
        types.Cluster,
        "cluster",
        lambda each: setattr(each, "root_certificate_pem", ROOT.root_pem.decode()),
    )
    local.edit(
        store.state,
        store_pb2.ClusterSecrets,
        "cluster",
        lambda each: setattr(each, "root_key_pem", ROOT.key_pem.reveal()),
    )
    return store, CertificateService(
        store, Issuer(store, lambda: ["192.0.2.11:2377"]), node_id="", members=tuple
    )


async def renewed(service: CertificateService, caller: CallerRole, **fields: Any) -> Subject:
    set_caller(Caller("node-x", caller))
    csr = signing_request(new_key()).decode()
    answer = await service.RenewCertificate(ca_pb2.RenewCertificateRequest(csr_pem=csr, **fields), CONTEXT)
    subject = subject_of(x509.load_pem_x509_certificate(answer.certificate_pem.encode()))
    names = {MANAGER: CallerRole.MANAGER, WORKER: CallerRole.WORKER}
    assert names[answer.role] is subject.role
    return subject


@pytest.mark.parametrize(
    ("role", "desired", "requested", "got"),
    [
        (WORKER, NONE, NONE, CallerRole.WORKER),
        (WORKER, MANAGER, NONE, CallerRole.WORKER),
        (WORKER, MANAGER, MANAGER, CallerRole.MANAGER),
        (MANAGER, NONE, NONE, CallerRole.MANAGER),
        (MANAGER, WORKER, MANAGER, CallerRole.MANAGER),
    ],
)
async def test_certificate_has_the_current_or_desired_role(
    role: types.Role.ValueType,
    desired: types.Role.ValueType,
    requested: types.Role.ValueType,
    got: CallerRole,
) -> None:
    _, service = authority(role=role, desired_role=desired)
    caller = CallerRole.MANAGER if role == MANAGER else CallerRole.WORKER
    assert await renewed(service, caller, role=requested) == Subject("node-x", got, "cluster")


async def test_a_demoted_manager_trades_its_certificate_for_a_workers() -> None:
    _, service = authority(role=WORKER, demoted=True)
    assert (await renewed(service, CallerRole.MANAGER, role=WORKER)).role is CallerRole.WORKER
    with pytest.raises(PermissionDenied):
        await renewed(service, CallerRole.MANAGER)
    with pytest.raises(PermissionDenied):
        await renewed(service, CallerRole.MANAGER, role=MANAGER)
    assert (await service.GetRole(ca_pb2.GetRoleRequest(), CONTEXT)) == ca_pb2.GetRoleResponse(
        role=WORKER, manager_addresses=["192.0.2.11:2377"]
    )


@pytest.mark.parametrize(
    ("role", "desired", "requested"),
    [(WORKER, NONE, MANAGER), (WORKER, WORKER, MANAGER), (MANAGER, NONE, WORKER), (MANAGER, WORKER, WORKER)],
)
async def test_certificate_for_another_role_is_denied(
    role: types.Role.ValueType, desired: types.Role.ValueType, requested: types.Role.ValueType
) -> None:
    store, service = authority(role=role, desired_role=desired)
    before = store.state.index
    with pytest.raises(PermissionDenied, match="has not been assigned the"):
        await renewed(service, CallerRole.WORKER, role=requested, bootstrap_address="192.0.2.9:2378")
    assert store.state.index == before


async def test_promoted_managers_bootstrap_address_is_stored() -> None:
    store, service = authority(role=WORKER, desired_role=MANAGER)
    await renewed(service, CallerRole.WORKER, role=MANAGER, bootstrap_address="192.0.2.9:2378")
    assert node(store, "x").bootstrap_address == "192.0.2.9:2378"
    with pytest.raises(InvalidArgument):
        await renewed(service, CallerRole.WORKER, role=MANAGER, bootstrap_address="x" * 301)


# Old certificates

STATES = {
    "worker": types.Node(role=WORKER),
    "becoming a manager": types.Node(role=WORKER, desired_role=MANAGER),
    "manager": types.Node(role=MANAGER),
    "becoming a worker": types.Node(role=MANAGER, desired_role=WORKER),
    "demoted": types.Node(role=WORKER, demoted=True),
    "removed": None,
}
AS_MANAGER = {"manager", "becoming a worker"}
AS_WORKER = {"worker", "becoming a manager", "demoted"}


def state_with(each: types.Node | None) -> State:
    state = new_state()
    if each is not None:
        made = types.Node(meta=types.Meta(id="node-x"))
        made.MergeFrom(each)
        local.put(state, made)
    return state


def recognized(state: State, caller: Caller, service: str, *members: str) -> bool:
    try:
        check_recognized(state, members, caller, service)
    except Unauthenticated:
        return False
    return True


@pytest.mark.parametrize("what", STATES)
@pytest.mark.parametrize("service", [CONTROL, AUTHORITY, BOOTSTRAP])
def test_certificate_is_accepted_only_for_the_nodes_current_role(what: str, service: str) -> None:
    state = state_with(STATES[what])
    trading = what == "demoted" and service == AUTHORITY
    as_manager = recognized(state, Caller("node-x", CallerRole.MANAGER), service)
    assert as_manager is (what in AS_MANAGER or trading)
    assert recognized(state, Caller("node-x", CallerRole.WORKER), service) is (what in AS_WORKER)
    assert recognized(state, Caller("anybody", CallerRole.CLIENT), service)


@pytest.mark.parametrize("what", STATES)
def test_dispatcher_does_its_own_role_check(what: str) -> None:
    assert recognized(state_with(STATES[what]), Caller("node-x", CallerRole.WORKER), DISPATCHER)


@pytest.mark.parametrize("what", STATES)
@pytest.mark.parametrize("service", [CONTROL, AUTHORITY, BOOTSTRAP, DISPATCHER])
def test_only_a_current_manager_can_forward_calls(what: str, service: str) -> None:
    state = state_with(STATES[what])
    caller = Caller("anybody", CallerRole.CLIENT, via="node-x")
    assert recognized(state, caller, service) is (what == "manager")
    assert recognized(state, caller, service, "node-x")


@pytest.mark.parametrize("what", STATES)
async def test_raft_admits_only_desired_managers(what: str) -> None:
    """A manager's certificate is valid for months, so it is not enough for joining Raft."""
    state, requested = state_with(STATES[what]), []

    async def may_join(node_id: str, version: int) -> None:
        requested.append(node_id)
        check_may_join(state, node_id)

    part = AdmittingRaft()
    service = RaftService(may_join)
    service.participant = part  # type: ignore[assignment]
    set_caller(Caller("node-x", CallerRole.MANAGER))
    member = raft_pb2.RaftMember(node_id="node-x", address="192.0.2.9:2377", raft_address="192.0.2.9:2374")
    request = raft_pb2.RaftJoinRequest(member=member)
    if what in {"manager", "becoming a manager"}:
        await service.Join(request, CONTEXT)
        assert part.admitted == ["node-x"]
    else:
        with pytest.raises(PermissionDenied, match="not been assigned the manager role"):
            await service.Join(request, CONTEXT)
        assert part.admitted == []
    assert requested == ["node-x"]


class AdmittingRaft:
    """A fake Raft node that admits every member that passes the check."""

    def __init__(self) -> None:
        self.admitted: list[str] = []
        self.members: dict[str, Any] = {}

    async def admit(self, member: Member) -> Joined:
        self.admitted.append(member.node_id)
        return Joined((member,), LogEnd(1, 2))


def test_role_change_file_round_trips(tmp_path: Path) -> None:
    file = RoleChangeFile(tmp_path)
    assert file.load() is None
    change = RoleChange(CallerRole.MANAGER, ("192.0.2.11:2377", "192.0.2.12:2377"))
    file.save(change)
    assert RoleChangeFile(tmp_path).load() == change
    file.save(replace(change, to=CallerRole.WORKER, managers=()))
    assert RoleChangeFile(tmp_path).load() == RoleChange(CallerRole.WORKER, ())
    file.erase()
    assert file.load() is None


@pytest.mark.parametrize("raw", [b"", b"{}", b"[]", b'{"to": "king", "managers": []}', b"\xff"])
def test_corrupt_role_change_file_is_rejected(tmp_path: Path, raw: bytes) -> None:
    (tmp_path / "role-change.json").write_bytes(raw)
    with pytest.raises(Internal, match="is damaged"):
        RoleChangeFile(tmp_path).load()
