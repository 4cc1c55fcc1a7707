"""The control API's basic RPCs on a store without Raft."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Any, NamedTuple, cast

import pytest
from google.protobuf.duration_pb2 import Duration
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.control_api import (
    NO_CONTEXT,
    FakeManagers,
    WatchContext,
    create_service,
    make_api,
    make_swarm,
)
from tests.unit.local_raft import PERIOD_S, put, settle

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import esp_row
from swarmnet.core.backup import unseal
from swarmnet.core.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    MissedChanges,
    NotFound,
    Unavailable,
)
from swarmnet.core.limits import RETIRE_GRACE_S
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.network.keys.rotation import terms_of
from swarmnet.core.orchestrator.task_reasons import NetworkHint
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control import networks
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.dispatcher.assignment import heartbeat_period_s
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager
from swarmnet.manager.store import Store


@pytest.fixture
def managers() -> FakeManagers:
    return FakeManagers()


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(swarm: Store, managers: FakeManagers) -> Control:
    return make_api(swarm, managers)


async def test_new_network_has_a_subnet_vni_port_and_key(api: Control, swarm: Store) -> None:
    request = control.CreateNetworkRequest(name="new", options={"encrypted": ""})
    created = await api.CreateNetwork(request, NO_CONTEXT)
    network = await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)
    assert len(created.id) == 25
    assert (network.meta.id, network.encrypted, network.driver, network.scope) == (
        created.id,
        True,
        "overlay",
        "swarm",
    )
    assert network.index not in {0, 1, 2}
    assert network.vni
    assert network.port
    assert [each.cidr for each in network.subnets] == ["10.0.0.0/24"]
    scope = swarm.state.get(types.KeyScope, created.id)
    secret = swarm.state.get(store.ScopeSecrets, created.id)
    assert scope is not None
    assert secret is not None
    assert [(epoch.number, epoch.role) for epoch in scope.epochs] == [(1, types.EPOCH_ROLE_CURRENT)]
    assert len(secret.secrets[1]) == 32


@pytest.mark.parametrize(
    ("options", "encrypted"), [({}, False), ({"encrypted": "false"}, False), ({"encrypted": "true"}, True)]
)
async def test_encryption_is_an_option(options: dict[str, str], encrypted: bool, api: Control) -> None:
    await api.CreateNetwork(control.CreateNetworkRequest(name="new", options=options), NO_CONTEXT)
    network = await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)
    assert network.encrypted is encrypted


@pytest.mark.parametrize(("options", "encrypted"), [({}, True), ({"encrypted": "false"}, False)])
async def test_encryption_can_be_the_default(options: dict[str, str], encrypted: bool, api: Control) -> None:
    answer = await api.UpdateCluster(control.UpdateClusterRequest(encrypt_by_default=True), NO_CONTEXT)
    assert answer.cluster.encrypt_by_default
    await api.CreateNetwork(control.CreateNetworkRequest(name="new", options=options), NO_CONTEXT)
    assert (await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)).encrypted is encrypted


@pytest.mark.parametrize("option", ["mtu", "com.docker.network.driver.mtu"])
async def test_network_mtu_can_be_set(option: str, api: Control) -> None:
    await api.CreateNetwork(control.CreateNetworkRequest(name="new", options={option: "1300"}), NO_CONTEXT)
    assert (await api.GetNetwork(control.GetRequest(ref="new"), NO_CONTEXT)).mtu == 1300


async def test_a_retried_create_makes_one_object(api: Control, swarm: Store) -> None:
    request = control.CreateNetworkRequest(name="new", request_id="r1")
    first = await api.CreateNetwork(request, NO_CONTEXT)
    assert await api.CreateNetwork(request, NO_CONTEXT) == first
    spec = types.ServiceSpec(name="new", image="host", networks=["new"])
    wanted = control.CreateServiceRequest(spec=spec, request_id="r2")
    made = await api.CreateService(wanted, NO_CONTEXT)
    assert (await api.CreateService(wanted, NO_CONTEXT)).id == made.id
    assert len(list(swarm.state.all(types.Service))) == 2


async def test_removing_a_network_removes_its_keys(api: Control, swarm: Store) -> None:
    removed = await api.RemoveNetwork(control.GetRequest(ref="plain"), NO_CONTEXT)
    assert removed.id == "net-plain"
    for kind in (types.Network, types.KeyScope, store.ScopeSecrets):
        assert swarm.state.get(kind, "net-plain") is None


class DeadlineContext(NamedTuple):
    """A call context with a fixed time until its deadline."""

    seconds: float

    def time_remaining(self) -> float:
        return self.seconds


async def test_network_removal_waits_for_stopping_tasks(
    api: Control, swarm: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "_ENDING_S", 0.0)
    monkeypatch.setattr(networks, "_PAUSE_S", 0.01)
    spec = types.ServiceSpec(name="gone", networks=["net-plain"])
    task = types.Task(meta=types.Meta(id="t1"), spec=spec, node_id="node-w1", state=types.TASK_STATE_RUNNING)
    task.service_id = "gone"
    put(swarm.state, task)
    with pytest.raises(InUse, match="in use by task t1"):
        await api.RemoveNetwork(control.GetRequest(ref="plain"), NO_CONTEXT)
    removing = asyncio.create_task(
        api.RemoveNetwork(control.GetRequest(ref="plain"), DeadlineContext(TIMEOUT_S))
    )
    await asyncio.sleep(0)
    assert not removing.done()

    def end(transaction: Transaction) -> None:
        ended = transaction.edit(transaction.get(types.Task, "t1"))
        ended.state = types.TASK_STATE_SHUTDOWN
        transaction.put(ended)

    await swarm.transact(end)
    assert (await removing).id == "net-plain"


async def test_network_removal_fails_before_the_callers_deadline(
    api: Control, swarm: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "_PAUSE_S", 0.01)
    spec = types.ServiceSpec(name="gone", networks=["net-plain"])
    task = types.Task(meta=types.Meta(id="t1"), spec=spec, node_id="node-w1", state=types.TASK_STATE_RUNNING)
    task.service_id = "gone"
    put(swarm.state, task)
    async with asyncio.timeout(TIMEOUT_S):
        with pytest.raises(InUse, match="in use by task t1"):
            await api.RemoveNetwork(control.GetRequest(ref="plain"), DeadlineContext(0.05))


async def test_network_removal_fails_immediately_if_a_command_is_attached(api: Control, swarm: Store) -> None:
    """A task that is stopping on the same network does not make the call wait."""
    running = types.TASK_STATE_RUNNING
    spec = types.ServiceSpec(networks=["net-plain"])
    ending = types.Task(
        meta=types.Meta(id="t1"), service_id="gone", spec=spec, node_id="node-w1", state=running
    )
    ending.desired_state = types.TASK_STATE_SHUTDOWN
    held = types.Task(
        meta=types.Meta(id="t2"), spec=spec, node_id="node-w1", state=running, desired_state=running
    )
    put(swarm.state, ending)
    put(swarm.state, held)
    async with asyncio.timeout(TIMEOUT_S):
        with pytest.raises(InUse, match="in use by task t2"):
            await api.RemoveNetwork(control.GetRequest(ref="plain"), DeadlineContext(10 * TIMEOUT_S))


async def test_waiting_removal_spares_a_new_network_with_the_same_name(
    api: Control, swarm: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "_PAUSE_S", 0.01)
    spec = types.ServiceSpec(name="gone", networks=["net-plain"])
    task = types.Task(meta=types.Meta(id="t1"), spec=spec, node_id="node-w1", state=types.TASK_STATE_RUNNING)
    task.service_id = "gone"
    put(swarm.state, task)
    removing = asyncio.create_task(api.RemoveNetwork(control.GetRequest(ref="plain"), NO_CONTEXT))
    await asyncio.sleep(0)

    def replace(transaction: Transaction) -> None:
        old = transaction.get(types.Network, "net-plain")
        transaction.remove(old)
        transaction.remove(transaction.get(types.Task, "t1"))
        transaction.put(types.Network(meta=types.Meta(id="net-later"), name=old.name))

    await swarm.transact(replace)
    with pytest.raises(NotFound):
        await removing
    assert swarm.state.get(types.Network, "net-later") is not None


async def test_network_with_an_attached_command_cannot_be_removed(api: Control, swarm: Store) -> None:
    running = types.TASK_STATE_RUNNING
    spec = types.ServiceSpec(name="run", networks=["net-plain"])
    held = types.Task(
        meta=types.Meta(id="t1"), spec=spec, node_id="node-w1", state=running, desired_state=running
    )
    put(swarm.state, held)
    with pytest.raises(InUse, match="Task 'run' is attached on node w1"):
        await api.RemoveNetwork(control.GetRequest(ref="plain"), NO_CONTEXT)


async def test_a_service_is_stored_with_ids_and_defaults(api: Control) -> None:
    spec = types.ServiceSpec(name="new", image="host", replicas=3, networks=["front", "net-front"])
    await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)
    view = await api.GetService(control.GetRequest(ref="new"), NO_CONTEXT)
    kept = view.service.spec
    assert list(kept.networks) == ["net-front"]
    assert (kept.restart.delay.seconds, kept.stop_grace_period.seconds) == (5, 10)
    assert (view.desired, view.running, view.service.spec_version) == (3, 0, 1)
    assert view.read_at.ToNanoseconds() >= view.service.meta.created_at.ToNanoseconds() > 0


async def test_scaling_changes_the_replicas_only(api: Control) -> None:
    view = await api.ScaleService(control.ScaleServiceRequest(ref="web", replicas=5), NO_CONTEXT)
    assert (view.desired, view.service.spec_version) == (5, 1)


async def test_service_on_an_encrypted_network_warns_if_no_node_supports_esp(
    api: Control, swarm: Store
) -> None:
    """The warning for a published port also explains how to disable encryption."""
    for node in list(swarm.state.all(types.Node)):
        changed = types.Node()
        changed.CopyFrom(node)
        local.set_ability(changed, esp_row("no ESP"))
        put(swarm.state, changed)
    spec = types.ServiceSpec(name="new", image="host", networks=["front"])
    created = await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)
    assert "no node's kernel supports ESP" in created.warnings[0]
    spec = types.ServiceSpec(name="shop", image="host", networks=["plain"])
    spec.endpoint.ports.add(target=80)
    (warning,) = (await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)).warnings
    assert warning.startswith("network ingress is encrypted and no node's kernel supports ESP")
    assert "`swarmnet network create --ingress --opt encrypted=false ingress`" in warning


async def test_health_options_without_a_check_are_rejected(api: Control, swarm: Store) -> None:
    spec = types.ServiceSpec(name="new", image="host", health=types.HealthCheck(retries=5))
    with pytest.raises(InvalidArgument, match="host has no health check") as refused:
        await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)
    assert "--health-cmd" in refused.value.hint
    spec.health.test.extend(["CMD", "true"])
    made = await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)
    del spec.health.test[:]
    with pytest.raises(InvalidArgument, match="host has no health check"):
        await api.UpdateService(control.UpdateServiceRequest(ref=made.id, spec=spec), NO_CONTEXT)

    old = types.Service()
    old.CopyFrom(swarm.state.get(types.Service, made.id))
    old.spec.health.CopyFrom(spec.health)  # as a previous release accepted it
    put(swarm.state, old)
    spec.replicas = 2
    await api.UpdateService(control.UpdateServiceRequest(ref=made.id, spec=spec), NO_CONTEXT)

    old.CopyFrom(swarm.state.get(types.Service, made.id))
    old.spec.image = "another"  # may define its own health check
    put(swarm.state, old)
    with pytest.raises(InvalidArgument, match="host has no health check"):
        await api.UpdateService(control.UpdateServiceRequest(ref=made.id, spec=spec), NO_CONTEXT)


async def test_manager_status_comes_from_raft(api: Control, managers: FakeManagers) -> None:
    managers.known["node-m2"] = False
    nodes = (await api.ListNodes(control.ListNodesRequest(names=["m1", "m2", "w1"]), NO_CONTEXT)).nodes
    assert [(each.manager_status, each.node.state, each.self) for each in nodes] == [
        ("Leader", types.NODE_STATE_READY, True),
        ("Unreachable", types.NODE_STATE_DOWN, False),
        ("", types.NODE_STATE_READY, False),
    ]


async def test_forced_removal_takes_a_dead_manager_out_of_raft(
    api: Control, swarm: Store, managers: FakeManagers
) -> None:
    managers.known["node-m2"] = False
    with pytest.raises(FailedPrecondition):
        await api.RemoveNode(control.RemoveNodeRequest(ref="m2"), NO_CONTEXT)
    await api.RemoveNode(control.RemoveNodeRequest(ref="m2", force=True), NO_CONTEXT)
    assert not managers.is_member("node-m2")
    assert swarm.state.get(types.Node, "node-m2") is None


async def test_raft_status_of_the_leader_has_match_indexes(api: Control, managers: FakeManagers) -> None:
    managers.known["node-m2"] = False
    status = await api.GetRaftStatus(control.GetRaftStatusRequest(), NO_CONTEXT)
    assert (status.node_id, status.leader_id, status.term) == ("node-m1", "node-m1", 7)
    assert (status.journal_bytes, status.snapshot_bytes, status.snapshot_index) == (4096, 1234, 41)
    mine, other = status.members
    assert (mine.hostname, mine.reachable, mine.match_index) == ("m1", True, 100)
    assert (other.hostname, other.reachable, other.match_index) == ("m2", False, 90)
    assert (mine.HasField("last_heard"), other.last_heard.ToMilliseconds()) == (False, 1500)


async def test_raft_status_works_without_a_leader(api: Control, managers: FakeManagers) -> None:
    managers.part.now = replace(managers.part.now, leads=False, leader_id=None, matched={})
    status = await api.GetRaftStatus(control.GetRaftStatusRequest(), NO_CONTEXT)
    assert (status.leader_id, status.applied_index) == ("", 98)
    assert not any(each.HasField("match_index") for each in status.members)


async def test_leadership_is_transferred_by_node_name(api: Control, managers: FakeManagers) -> None:
    managers.known["node-m2"] = True
    answer = await api.TransferLeadership(control.TransferLeadershipRequest(ref="m2"), NO_CONTEXT)
    assert answer.leader_id == "node-m2"
    await api.TransferLeadership(control.TransferLeadershipRequest(), NO_CONTEXT)
    assert managers.part.transfer_targets == ["node-m2", None]
    with pytest.raises(FailedPrecondition, match="node w1 is not a manager"):
        await api.TransferLeadership(control.TransferLeadershipRequest(ref="w1"), NO_CONTEXT)


async def test_backup_is_the_encrypted_state(api: Control, swarm: Store) -> None:
    request = control.BackupRequest(key=b"k" * 32, salt=b"s" * 32)
    pieces = [piece async for piece in api.Backup(request, NO_CONTEXT)]
    assert [piece.last for piece in pieces] == [False] * (len(pieces) - 1) + [True]
    raw = b"".join(piece.data for piece in pieces)
    opened = unseal(raw, SecretBytes(b"k" * 32))
    assert opened.state == swarm.freeze()()
    assert (opened.header.index, opened.header.salt) == (swarm.state.index, b"s" * 32)
    again = b"".join([piece.data async for piece in api.Backup(request, NO_CONTEXT)])
    assert len(opened.header.random) == 32
    assert unseal(again, SecretBytes(b"k" * 32)).header.random != opened.header.random
    with pytest.raises(InvalidArgument, match="a key of 32 bytes"):
        await anext(api.Backup(control.BackupRequest(key=b"short", salt=b"s" * 32), NO_CONTEXT))


async def test_node_removal_rotates_the_keys_it_held(api: Control, swarm: Store) -> None:
    await api.RemoveNode(control.RemoveNodeRequest(ref="w2"), NO_CONTEXT)
    gossip = swarm.state.get(types.KeyScope, GOSSIP_SCOPE)
    assert gossip is not None
    assert (gossip.again, gossip.reason) == (True, "node removed")
    front = swarm.state.get(types.KeyScope, "net-front")
    assert front is not None
    assert not front.again


async def test_forced_drain_immediately_revokes_network_keys(api: Control, swarm: Store) -> None:
    """The node's task may never report its end. The node stays a worker, so it keeps the gossip keys."""
    running = types.Task(
        meta=types.Meta(id="t"),
        node_id="node-w1",
        state=types.TASK_STATE_RUNNING,
        spec=types.ServiceSpec(networks=["net-front"]),
    )
    put(swarm.state, running)
    request = control.UpdateNodeRequest(ref="w1", availability=types.AVAILABILITY_DRAIN, force=True)
    for _ in range(2):  # the second request changes nothing
        await api.UpdateNode(request, NO_CONTEXT)
        assert entitled(swarm.state, "net-front") == frozenset()
        assert entitled(swarm.state, GOSSIP_SCOPE) == {"node-w1", "node-w2"}
    scopes = {scope.meta.id: (scope.again, scope.reason) for scope in swarm.state.all(types.KeyScope)}
    assert scopes["net-front"] == (True, "node drained by force")
    assert scopes["net-plain"] == scopes[GOSSIP_SCOPE] == (False, "")
    drain = control.UpdateNodeRequest(ref="w1", availability=types.AVAILABILITY_DRAIN)
    assert (await api.UpdateNode(drain, NO_CONTEXT)).node.drained_by_force
    active = control.UpdateNodeRequest(ref="w1", availability=types.AVAILABILITY_ACTIVE)
    assert not (await api.UpdateNode(active, NO_CONTEXT)).node.drained_by_force


@pytest.mark.parametrize(
    ("ref", "scopes"),
    [("", {"gossip", "net-front", "net-plain"}), ("gossip", {"gossip"}), ("front", {"net-front"})],
)
async def test_keys_rotate_on_request(ref: str, scopes: set[str], api: Control, swarm: Store) -> None:
    answer = await api.RotateKeys(control.RotateKeysRequest(ref=ref), NO_CONTEXT)
    assert set(answer.scopes) == scopes
    assert {each.meta.id for each in swarm.state.all(types.KeyScope) if each.again} == scopes


async def test_keys_are_listed_with_names_and_holders(api: Control) -> None:
    views = {view.name: view for view in (await api.ListKeys(control.ListKeysRequest(), NO_CONTEXT)).keys}
    assert views.keys() == {"gossip", "front", "plain"}
    assert list(views["gossip"].entitled) == ["node-w1", "node-w2"]
    assert list(views["front"].entitled) == []
    assert list(views["front"].waiting_for) == ["node-w1"]


async def test_rotating_one_join_token_leaves_the_other(api: Control) -> None:
    before = await api.GetJoinTokens(control.GetJoinTokensRequest(), NO_CONTEXT)
    request = control.RotateJoinTokenRequest(role=types.ROLE_WORKER)
    after = await api.RotateJoinToken(request, NO_CONTEXT)
    assert after.worker != before.worker
    assert after.manager == before.manager
    assert after.manager_address == "192.0.2.11:2378"
    with pytest.raises(InvalidArgument, match="no role"):
        await api.RotateJoinToken(control.RotateJoinTokenRequest(), NO_CONTEXT)


async def test_a_shorter_period_brings_rotations_forward(api: Control, swarm: Store) -> None:
    keys, now = KeyManager(Acknowledgements(swarm.state)), seconds(swarm.now())
    settle(swarm.state, keys.plan, now=now)
    request = control.UpdateClusterRequest(key_rotation_period=Duration(seconds=60))
    answer = await api.UpdateCluster(request, NO_CONTEXT)
    assert answer.cluster.key_rotation_period.seconds == 60
    settle(swarm.state, keys.plan, now=now)
    resting = [each for each in swarm.state.all(types.KeyScope) if each.phase == rotation.STABLE]
    assert {round(seconds(each.due_at) - now) for each in resting} == {60}


async def test_retire_grace_can_be_changed_alone(api: Control) -> None:
    before = (await api.GetCluster(control.GetClusterRequest(), NO_CONTEXT)).cluster
    request = control.UpdateClusterRequest(retire_grace=Duration(seconds=1))
    after = (await api.UpdateCluster(request, NO_CONTEXT)).cluster
    assert after.key_rotation_period == before.key_rotation_period
    assert terms_of(after).grace_s == 1


@pytest.mark.parametrize("grace_ms", [0, 999, 3_600_001])
async def test_a_grace_out_of_range_is_refused(api: Control, grace_ms: int) -> None:
    grace = Duration()
    grace.FromMilliseconds(grace_ms)
    with pytest.raises(InvalidArgument, match="1 second to 1 hour"):
        await api.UpdateCluster(control.UpdateClusterRequest(retire_grace=grace), NO_CONTEXT)
    answer = await api.GetCluster(control.GetClusterRequest(), NO_CONTEXT)
    assert terms_of(answer.cluster).grace_s == RETIRE_GRACE_S


async def test_the_deadline_can_be_changed_alone(api: Control, swarm: Store) -> None:
    request = control.UpdateClusterRequest(key_rotation_deadline=Duration(seconds=30))
    answer = await api.UpdateCluster(request, NO_CONTEXT)
    assert answer.cluster.rotation_deadline.seconds == 30
    assert answer.cluster.key_rotation_period.seconds == PERIOD_S


async def test_heartbeat_period_can_be_changed_alone(api: Control) -> None:
    request = control.UpdateClusterRequest(heartbeat_period=Duration(seconds=20))
    assert heartbeat_period_s((await api.UpdateCluster(request, NO_CONTEXT)).cluster) == 20


@pytest.mark.parametrize("seconds", [0, 61])
async def test_a_heartbeat_period_out_of_range_is_refused(api: Control, seconds: int) -> None:
    request = control.UpdateClusterRequest(heartbeat_period=Duration(seconds=seconds))
    with pytest.raises(InvalidArgument, match="1 second to 1 minute"):
        await api.UpdateCluster(request, NO_CONTEXT)


async def test_tasks_are_listed_by_service_and_node(api: Control, swarm: Store) -> None:
    for name, service_id, node_id in (
        ("t1", "svc-web", "node-w1"),
        ("t2", "svc-web", "node-w2"),
        ("t3", "x", "node-w1"),
    ):
        put(swarm.state, types.Task(meta=types.Meta(id=name), service_id=service_id, node_id=node_id))
    request = control.ListTasksRequest(services=["web"], nodes=["w1"])
    assert [each.meta.id for each in (await api.ListTasks(request, NO_CONTEXT)).tasks] == ["t1"]
    assert (await api.GetTask(control.GetRequest(ref="t1"), NO_CONTEXT)).meta.id == "t1"


def watch(api: Control, **fields: Any) -> AsyncGenerator[control.WatchEvent]:
    return api.Watch(control.WatchRequest(**fields), cast("Any", WatchContext()))


async def test_watch_resumes_after_an_index(api: Control, swarm: Store) -> None:
    first = watch(api, kinds=[control.OBJECT_KIND_NETWORK], bookmark=True)
    begun = await anext(first)
    assert (begun.WhichOneof("object"), begun.index) == (None, swarm.state.index)
    for name in ("a", "b", "c"):
        await api.CreateNetwork(control.CreateNetworkRequest(name=name), NO_CONTEXT)
    seen = await anext(first)
    await first.aclose()
    await api.RemoveNetwork(control.GetRequest(ref="b"), NO_CONTEXT)
    later = watch(api, kinds=[control.OBJECT_KIND_NETWORK], after=seen.index, bookmark=True)
    received = [await anext(later) for _ in range(3)]
    assert [(each.action, each.network.name) for each in received] == [
        (control.WatchEvent.CREATED, "b"),
        (control.WatchEvent.CREATED, "c"),
        (control.WatchEvent.REMOVED, "b"),
    ]
    await later.aclose()


async def test_only_the_last_event_of_a_change_has_an_index(api: Control, swarm: Store) -> None:
    index = swarm.state.index
    await api.CreateNetwork(control.CreateNetworkRequest(name="new"), NO_CONTEXT)  # also adds keys and events
    events = watch(api, after=index)
    received = [await anext(events)]
    while not received[-1].index:
        received.append(await anext(events))
    assert len(received) > 1
    assert received[-1].index == index + 1
    await events.aclose()


async def test_watch_fails_if_the_changes_are_no_longer_retained(api: Control, swarm: Store) -> None:
    index = swarm.state.index
    await api.CreateNetwork(control.CreateNetworkRequest(name="new"), NO_CONTEXT)
    swarm.restore(swarm.freeze()())
    with pytest.raises(MissedChanges, match=f"since index {index}"):
        await anext(watch(api, after=index))


async def test_watch_fails_if_its_position_is_in_the_future(api: Control, swarm: Store) -> None:
    assert (await anext(watch(api, after=swarm.state.index, bookmark=True))).index == swarm.state.index
    with pytest.raises(MissedChanges, match="beyond the swarm's last change"):
        await anext(watch(api, after=swarm.state.index + 1, bookmark=True))


async def test_watch_streams_changes_after_its_start(api: Control, swarm: Store) -> None:
    context: Any = WatchContext()
    events = api.Watch(control.WatchRequest(kinds=[control.OBJECT_KIND_NETWORK]), context)
    first = asyncio.ensure_future(anext(events))
    await context.begun.wait()
    await api.CreateNetwork(control.CreateNetworkRequest(name="new"), NO_CONTEXT)
    created = await first
    assert (created.action, created.network.name) == (control.WatchEvent.CREATED, "new")
    await api.RemoveNetwork(control.GetRequest(ref="new"), NO_CONTEXT)
    removed = await anext(events)
    assert (removed.action, removed.network.name) == (control.WatchEvent.REMOVED, "new")
    swarm.restore(swarm.freeze()())
    with pytest.raises(Unavailable, match="some changes were missed"):
        await anext(events)


async def test_service_names_are_case_insensitive(api: Control) -> None:
    with pytest.raises(AlreadyExists, match="service with name web already exists, and WEB is the same name"):
        await create_service(name="WEB")(api)


async def test_node_hints_are_returned_with_tasks_and_services(swarm: Store) -> None:
    web = next(iter(swarm.state.named(types.Service, "web")))
    put(
        swarm.state,
        *(types.Task(meta=types.Meta(id=id_), service_id=web.meta.id) for id_ in ("t1", "t2", "t3")),
    )
    here = make_api(swarm, FakeManagers())._context
    api = Control(replace(here, hint=lambda task: "" if task.meta.id == "t3" else "nothing listens"))
    tasks = await api.ListTasks(control.ListTasksRequest(), NO_CONTEXT)
    assert dict(tasks.hints) == {"t1": "nothing listens", "t2": "nothing listens"}
    (service,) = (await api.ListServices(control.ListRequest(names=["web"]), NO_CONTEXT)).services
    assert (list(service.hints), list(service.network_hints)) == (["nothing listens"], [])
    api = Control(replace(here, hint=lambda task: NetworkHint("any words")))
    (service,) = (await api.ListServices(control.ListRequest(names=["web"]), NO_CONTEXT)).services
    assert list(service.network_hints) == ["any words"]
