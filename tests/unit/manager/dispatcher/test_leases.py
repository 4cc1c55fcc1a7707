"""Leases on the managers: outages, fixed addresses, retention and names."""

import asyncio
from collections.abc import Awaitable
from ipaddress import ip_address
from typing import Any

import pytest
from tests.support.assignments import message_of
from tests.support.permissive import trusting_orchestrator
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, make_api
from tests.unit.manager.network.test_stored_endpoints import is_rejected_after

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability, esp_row
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.network.addressing.addresses import bare, fixed_addresses
from swarmnet.core.network.assignment_deltas import Merger
from swarmnet.core.network.endpoints import Endpoint, public_key, signed_names, verify
from swarmnet.core.network.faults.beside_docker import IMPORTED_LABEL
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator.task_table import all_tasks, find_task
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.dispatcher import attachments
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.dispatcher.statuses import Statuses
from swarmnet.manager.migrations.task_attachments import may_sign
from swarmnet.manager.network.endpoint_keys import ANNOUNCE_S, EndpointKeys, replace_endpoint_key
from swarmnet.manager.network.keymanager import rekey_without
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.reaper import Reaper
from swarmnet.manager.orchestrator.scheduler import Scheduler
from swarmnet.manager.store import Store

NET, W1, W2 = "net-open", "node-w1", "node-w2"
DOWN, READY = {"state": types.NODE_STATE_DOWN}, {"state": types.NODE_STATE_READY}


class Scene:
    """Two workers and an attachable network with five addresses. The control loops run in `settle`."""

    def __init__(self) -> None:
        self.store = Store(new_state(), lambda: local.NOW)
        self.store.attach(local.LocalRaft(self.store))
        self.state = self.store.state
        network = local.network("open", "10.0.2.0/29", 2)
        network.attachable = network.encrypted = True
        local.fill(self.state, local.node("w1", 1), local.node("w2", 2), network)
        self.api = make_api(self.store, FakeManagers())
        self.attachments = attachments.Attachments(self.store, lambda *_: None)
        self.statuses = Statuses(self.state)
        self._plans = [
            e.plan for e in (self.statuses, trusting_orchestrator(), Allocator(), Scheduler(), Reaper())
        ]

    def settle(self) -> None:
        local.settle(self.state, *self._plans)

    async def attach(self, node: str = W1, address: str = "", **status: Any) -> str:
        request = dispatcher.AttachTaskRequest(network="open", external_names=["box"], address=address)
        id_ = (await self.attachments.attach(node, request)).task_id
        self.report(id_, **status)
        self.settle()
        return id_

    def task(self, id_: str) -> Any:
        return find_task(self.state, id_)

    def report(self, id_: str, state: Any = types.TASK_STATE_RUNNING, **fields: Any) -> None:
        status = dispatcher.TaskStatus(task_id=id_, state=state, **fields)
        self.statuses.offer(self.task(id_).node_id, [status])

    def change_node(self, **fields: Any) -> None:
        local.edit(self.state, types.Node, W1, lambda node: [setattr(node, *each) for each in fields.items()])
        self.settle()

    def assignment(self) -> dispatcher.Assignment:
        return message_of(Assignments(self.state, []).of(self.state.get(types.Node, W1))).assignment

    def is_signed(self, id_: str, *names: str) -> bool:
        (on,) = self.task(id_).attachments
        endpoint = Endpoint(NET, id_, ip_address(bare(on.address)), on.mac, W1)
        key = public_key(SecretBytes(self.state.get(store.ClusterSecrets, "cluster").endpoint_private_key))
        return verify(key, endpoint, on.signature) and signed_names(on.names, on.signature) == names

    async def answering_recall(self, id_: str, state: Any, call: Awaitable[Any]) -> Any:
        """Make a call, and report `state` for the lease once the call has recalled it."""
        with self.store.subscribe(types.NetworkEndpoint) as changes:
            result = asyncio.ensure_future(call)
            async with asyncio.timeout(TIMEOUT_S):
                while self.task(id_).desired_state != types.TASK_STATE_SHUTDOWN:
                    await changes.next()
        self.report(id_, state)
        for plan in self._plans:
            await self.store.transact(lambda transaction, plan=plan: plan(transaction, local.NOW))
        return await result


@pytest.fixture
async def scene() -> Scene:
    return Scene()


@pytest.mark.parametrize(
    ("loss", "recovery"), [(DOWN, READY), ({"drained_by_force": True}, {"drained_by_force": False})]
)
async def test_lost_node_keeps_its_address_but_no_key(scene: Scene, loss: Any, recovery: Any) -> None:
    id_ = await scene.attach()
    scene.change_node(**loss)
    sent = scene.assignment()
    assert (sent.tasks, sent.networks, sent.ended_tasks) == ([], [], [id_])
    assert not entitled(scene.state, NET)
    assert bool(scene.state.get(types.KeyScope, NET).deferred_for) == (loss == DOWN)
    with pytest.raises(AlreadyExists):
        await scene.attach(W2, "10.0.2.2")
    local.commit(scene.state, lambda t: replace_endpoint_key(t, local.NOW))
    local.settle(scene.state, EndpointKeys(may_sign).plan, now=local.NOW + ANNOUNCE_S)

    scene.change_node(**recovery)
    (lease,) = scene.assignment().tasks
    assert (lease.kind, lease.task.attachments[0].address) == (dispatcher.TASK_KIND_LEASE, "10.0.2.2/29")
    assert entitled(scene.state, NET) == {W1}
    assert scene.is_signed(id_, "box")


async def test_lease_outlasts_a_drain_but_not_a_promotion(scene: Scene) -> None:
    id_ = await scene.attach()
    scene.change_node(availability=types.AVAILABILITY_DRAIN)
    assert scene.task(id_).desired_state == types.TASK_STATE_RUNNING
    scene.change_node(desired_role=types.ROLE_MANAGER)
    assert scene.task(id_).desired_state == types.TASK_STATE_REMOVE


@pytest.mark.parametrize("cause", ["node", "network"])
async def test_suspended_lease_ends(scene: Scene, cause: str) -> None:
    id_ = await scene.attach()
    scene.change_node(**DOWN)
    if cause == "node":
        local.remove(scene.state, types.Node, W1)
    elif cause == "network":
        await scene.api.RemoveNetwork(control.GetRequest(ref="open"), None)
    scene.settle()
    assert scene.task(id_) is None


async def test_lease_resumes_only_on_a_node_that_can_encrypt(scene: Scene) -> None:
    await scene.attach()
    scene.change_node(**DOWN)
    for esp in (False, True):
        local.edit(
            scene.state,
            types.Node,
            W1,
            lambda node, esp=esp: local.set_ability(node, Ability.ESP.present() if esp else esp_row("none")),
        )
        scene.change_node(**READY)
        assert bool(entitled(scene.state, NET)) == esp


async def test_lease_resumes_only_on_a_node_that_can_enforce_its_networks_policy(scene: Scene) -> None:
    await scene.attach()
    scene.change_node(**DOWN)
    local.edit(scene.state, types.Network, NET, lambda net: net.options.update({policy.OPTION: "enforce"}))
    local.edit(
        scene.state, types.Node, W1, lambda n: local.set_ability(n, Ability.NETWORK_POLICY.absent("old"))
    )
    scene.change_node(**READY)
    assert (scene.assignment().tasks, entitled(scene.state, NET)) == ([], set())
    local.edit(scene.state, types.Node, W1, lambda n: local.set_ability(n, Ability.NETWORK_POLICY.present()))
    scene.settle()
    assert (len(scene.assignment().tasks), entitled(scene.state, NET)) == (1, {W1})


async def test_lease_resumed_during_a_node_removal_makes_it_retry(scene: Scene) -> None:
    await scene.attach()
    scene.change_node(**DOWN)
    local.edit(scene.state, types.Node, W1, lambda node: setattr(node, "state", types.NODE_STATE_READY))
    assert is_rejected_after(
        scene.state,
        lambda t: trusting_orchestrator().plan(t, local.NOW),
        lambda t: rekey_without(t, W1, "removed"),
    )


async def test_last_report_counts_even_before_the_lease_resumes(scene: Scene) -> None:
    id_ = await scene.attach()
    scene.report(id_, retained=True)
    scene.report(id_)
    scene.change_node(**DOWN)
    assert not scene.task(id_).retained
    scene.report(id_, retained=True)
    scene.change_node(**READY)
    assert scene.task(id_).retained


async def test_retained_lease_looks_disconnected(scene: Scene) -> None:
    id_ = await scene.attach()
    for retained in (True, False, True):
        scene.report(id_, retained=retained)
        scene.settle()
        assert len(all_tasks(scene.state)) == (not retained)
    scene.report(id_, types.TASK_STATE_COMPLETE)
    scene.settle()
    actions = [each.action for each in scene.state.all(types.Event) if "connect" in each.action]
    assert (scene.task(id_), actions) == (None, ["connect", "disconnect"] * 2)


@pytest.mark.parametrize("need", ["address", "share", "limit", "network rm"])
async def test_retained_lease_gives_way(scene: Scene, need: str, monkeypatch: pytest.MonkeyPatch) -> None:
    id_ = await scene.attach(address="10.0.2.5", retained=True)
    if need == "share":
        await scene.attach()
        await scene.attach()
    elif need == "limit":
        monkeypatch.setattr(attachments, "MAX_ATTACHMENTS", 1)
    if need == "network rm":
        call = scene.api.RemoveNetwork(control.GetRequest(ref="open"), None)
    else:
        call = scene.attach(W2, "10.0.2.5") if need == "address" else scene.attach()
    await scene.answering_recall(id_, types.TASK_STATE_COMPLETE, call)
    assert scene.task(id_) is None


async def test_restarted_container_cancels_a_recall(scene: Scene) -> None:
    id_ = await scene.attach(retained=True)
    with pytest.raises(InUse, match="in use by task"):
        await scene.answering_recall(
            id_, types.TASK_STATE_RUNNING, scene.api.RemoveNetwork(control.GetRequest(ref="open"), None)
        )
    assert scene.task(id_).desired_state == types.TASK_STATE_RUNNING


async def test_refusal_of_a_fixed_address_names_its_service(scene: Scene) -> None:
    spec = types.ServiceSpec(name="db", image="host", command=["true"], networks=["open"])
    spec.addresses.add(address="10.0.2.5")
    await scene.api.CreateService(control.CreateServiceRequest(spec=spec), None)
    with pytest.raises(AlreadyExists, match="reserved for service db"):
        await scene.attach(W2, "10.0.2.5")


async def test_unanswered_recall_keeps_the_address(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachments, "_RECALL_TIMEOUT_S", 0.05)
    await scene.attach(retained=True)
    with pytest.raises(AlreadyExists, match=r"10\.0\.2\.2 is already in use on network open"):
        await scene.attach(W2, "10.0.2.2")


async def test_waiting_service_recalls_a_lease_once_it_is_retained(scene: Scene) -> None:
    id_ = await scene.attach()
    local.put(scene.state, local.service("web", 4, [NET]))
    for retained in (False, True):
        scene.report(id_, retained=retained)
        scene.settle()
        assert (scene.task(id_).desired_state == types.TASK_STATE_SHUTDOWN) == retained


async def test_task_waits_for_a_containers_host_port(scene: Scene) -> None:
    port = types.PublishedPort(published=80, target=80, mode=types.PUBLISH_MODE_HOST)
    ids = [await scene.attach(node, host_ports=[port]) for node in (W1, W2)]
    service = local.service("web", 1, [])
    service.spec.endpoint.ports.append(port)
    local.put(scene.state, service)
    for retained, node in ((False, ""), (True, W2)):
        scene.report(ids[1], retained=retained, host_ports=[port])
        scene.settle()
        assert [each.node_id for each in scene.state.all(types.Task)] == [node]


async def test_only_its_node_renames_a_lease(scene: Scene) -> None:
    id_ = await scene.attach()
    signature = scene.task(id_).attachments[0].signature
    await scene.attachments.rename(W1, id_, ["db", "db.shop"])
    assert scene.task(id_).attachments[0].signature != signature
    (event,) = (each for each in scene.state.all(types.Event) if each.action == "rename")
    assert (event.nodes, event.attributes["names"]) == ([W1], "db,db.shop")
    with pytest.raises(NotFound):
        await scene.attachments.rename(W2, id_, ["other"])
    for names in ([], ["db", "a b"]):
        with pytest.raises(InvalidArgument):
            await scene.attachments.rename(W1, id_, names)
    assert scene.is_signed(id_, "db", "db.shop")
    assert scene.task(id_).spec.name == "@db"


@pytest.mark.parametrize("address", ["10.0.2.0", "10.0.2.1", "10.0.2.7", "10.0.3.2", "fd00::2", "x"])
async def test_unusable_fixed_address_is_refused(scene: Scene, address: str) -> None:
    with pytest.raises(InvalidArgument):
        await scene.attach(address=address)


async def test_fixed_addresses_outside_the_ip_range_take_no_share(scene: Scene) -> None:
    local.edit(scene.state, types.Network, NET, lambda n: setattr(n.subnets[0], "ip_range", "10.0.2.6/31"))
    ids = [await scene.attach(address=each) for each in ("10.0.2.4", "10.0.2.2", "")]
    assert [scene.task(each).attachments[0].address for each in ids] == [f"10.0.2.{n}/29" for n in (4, 2, 6)]


def test_fixed_ipv6_addresses_keep_macs_unique() -> None:
    network = types.Network(subnets=[types.Subnet(cidr="fd00::/64")])
    assert fixed_addresses(network, "FD00::9") == ("fd00::9/64",)
    with pytest.raises(InvalidArgument, match="last four bytes"):
        fixed_addresses(network, "fd00::1:0:9")
    network.subnets.add(cidr="10.0.0.0/24")
    assert fixed_addresses(network, "10.0.0.9") == ("10.0.0.9/24", "fd00::a00:9/64")


async def test_docker_driver_is_sent_each_attachable_network_once(scene: Scene) -> None:
    assert not scene.assignment().attachable_networks
    local.edit(scene.state, types.Node, W1, lambda node: setattr(node.capabilities, "docker_driver", True))
    cache, merger, known, api = Assignments(scene.state, []), Merger(), None, scene.api
    create = control.CreateNetworkRequest
    for method, request, woken, sent, listed in (
        (api.CreateNetwork, create(name="closed", options={"encrypted": ""}), set(), ["open"], ["open"]),
        (api.CreateNetwork, create(name="more", attachable=True), {W1}, ["more"], ["open", "more"]),
        (api.RemoveNetwork, control.GetRequest(ref="open"), {W1}, [], ["more"]),
    ):
        with scene.store.subscribe(types.Network) as changes:
            await method(request, None)
            assert cache.note(changes.take()) == woken
        newest = cache.of(scene.state.get(types.Node, W1))
        assignment, known = message_of(newest, known).assignment, newest
        assert [each.name for each in assignment.attachable_networks] == sent
        merger.complete(assignment)
        assert [each.name for each in assignment.attachable_networks] == listed
        assert {each.scope for each in assignment.keys} <= {"gossip"}


async def test_check_refuses_a_missing_network_and_a_drained_node(scene: Scene) -> None:
    request = dispatcher.AttachTaskRequest(network="open", check_only=True)
    assert not (await scene.attachments.attach(W1, request)).task_id
    with pytest.raises(NotFound):
        await scene.attachments.attach(W1, dispatcher.AttachTaskRequest(network="gone", check_only=True))
    scene.change_node(availability=types.AVAILABILITY_DRAIN)
    with pytest.raises(FailedPrecondition, match="drained"):
        await scene.attachments.attach(W1, request)


async def test_docker_driver_learns_of_a_networks_labels_only_that_it_is_imported(scene: Scene) -> None:
    local.edit(scene.state, types.Node, W1, lambda node: setattr(node.capabilities, "docker_driver", True))
    labels = {IMPORTED_LABEL: "docker", "team": "a"}
    await scene.api.CreateNetwork(
        control.CreateNetworkRequest(name="copy", attachable=True, labels=labels), None
    )
    sent = {each.name: list(each.labels) for each in scene.assignment().attachable_networks}
    assert sent == {"open": [], "copy": [IMPORTED_LABEL]}
