"""Each restriction, from the request that sets it to a worker's desired data path and DNS views.

The control API, the control loops, the assignment and the network reconciler are real. The kernel is fake.
tests/e2e/test_restrictions.py sends packets.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.assignments import message_of
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, create_network, create_service, make_api
from tests.unit.worker.test_worker_agent import Bench

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox, ForeignNamespace
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.network.rules.network_elements import compile_rules
from swarmnet.core.network.rules.policy import Mode
from swarmnet.core.schema import new_state
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.dispatcher.attachments import Attachments
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.scheduler import Scheduler
from swarmnet.manager.store import Store
from swarmnet.worker.common.assignment import split_assignment, split_attachments
from swarmnet.worker.network.interface import Sandbox

NODE = "node-w1"
MESH, HOST = types.PUBLISH_MODE_INGRESS, types.PUBLISH_MODE_HOST
NETWORKS: dict[str, dict[str, Any]] = {
    "plain": {},
    "inner": {"internal": True},
    "open": {"options": {"open-egress": ""}},
    "unopened": {"options": {"open-egress": "false"}},
}


class Swarm:
    """A manager and one worker. The manager makes the IDs, so none equals a name."""

    def __init__(self, folder: Path) -> None:
        store = Store(new_state(), lambda: local.NOW)
        store.attach(local.LocalRaft(store))
        self._state, self.worker = store.state, Bench(folder / "endpoints")
        node = local.node("w1", 1)
        node.capabilities.features.extend(("network-policy", "egress-policy"))
        local.fill(self._state, node)
        local.set_version(self._state, CURRENT)
        self.api, self._attachments = make_api(store, FakeManagers()), Attachments(store, lambda *_: None)
        self._plans = [each.plan for each in (trusting_orchestrator(), Allocator(), Scheduler())]
        self.ids: dict[str, str] = {}
        """The IDs of networks, of containers, and of each service's one task, by name."""

    async def create_network(self, name: str, **fields: Any) -> None:
        await create_network(name=name, attachable=True, **fields)(self.api)
        await self.reconcile()

    async def create_service(self, name: str, *networks: str, **fields: Any) -> None:
        await create_service(name=name, command=["true"], networks=networks, **fields)(self.api)
        await self.reconcile()

    async def attach(self, name: str, network: str) -> None:
        request = dispatcher.AttachTaskRequest(network=network, external_names=[name])
        self.ids[name] = (await self._attachments.attach(NODE, request)).task_id
        await self.reconcile()

    async def reconcile(self) -> None:
        local.settle(self._state, *self._plans)
        message = message_of(Assignments(self._state, []).of(self._state.get(types.Node, NODE))).assignment
        networks, tasks = split_assignment(message)
        self.ids |= {each.name: each.meta.id for each in self._state.all(types.Network)}
        self.ids |= {each.service_name: id_ for id_, each in tasks.tasks.items() if not each.sandbox.is_mesh}
        sandboxes = [each.sandbox for each in tasks.tasks.values()]
        for id_, endpoint in split_attachments(message).leases.endpoints.items():
            sandboxes.append(Sandbox(id_, (endpoint,), id_, foreign=ForeignNamespace("/run/container")))
        await self.worker.network.reconcile(networks, sandboxes, 0)

    def network(self, name: str) -> DesiredNetwork:
        (found,) = (each for each in self.worker.kernel.desired[-1].networks if each.id == self.ids[name])
        return found

    def sandbox(self, name: str) -> DesiredSandbox:
        (found,) = (each for each in self.worker.kernel.desired[-1].sandboxes if each.id == self.ids[name])
        return found

    def view(self, name: str) -> View:
        return self.worker.views[self.ids[name]]

    def host_ports(self) -> list[tuple[bool, HostPort]]:
        """Return every forwarded port of the host, and whether it leads to the routing mesh."""
        sandboxes = self.worker.kernel.desired[-1].sandboxes
        return [(each.is_mesh, port) for each in sandboxes for port in each.host_ports]

    def pings(self, network: str, source: str, destination: str) -> bool:
        return compile_rules(self.network(network).policy).allows_ping(
            self.ids[source], self.ids[destination]
        )


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[Swarm]:
    yield (made := Swarm(tmp_path))
    await made.worker.network.close()


@pytest.mark.parametrize("mode", [MESH, HOST], ids=["mesh", "host"])
@pytest.mark.parametrize(
    "limits",
    [
        {"allow_from": ("198.51.100.0/24", "fd00::/8")},
        {"host_ip": "127.0.0.1"},
        {"host_ip": "192.0.2.0/24", "allow_from": ("198.51.100.0/24",)},
    ],
    ids=["from", "host-ip", "both"],
)
async def test_limits_apply_to_their_port_and_no_other(swarm: Swarm, mode: Any, limits: Any) -> None:
    ports = [
        types.PublishedPort(published=8080, target=80, mode=mode, **limits),
        types.PublishedPort(published=8081, target=81, mode=mode),
    ]
    await swarm.create_service("web", endpoint=types.EndpointSpec(ports=ports))
    first, second = (8080, 8081) if mode == MESH else (80, 81)
    assert swarm.host_ports() == [
        (mode == MESH, HostPort("tcp", 8080, first, **limits)),
        (mode == MESH, HostPort("tcp", 8081, second)),
    ]
    assert swarm.sandbox("web").ingress_ports == ({("tcp", 80), ("tcp", 81)} if mode == MESH else set())


@pytest.mark.parametrize(
    ("networks", "has_egress", "is_open"),
    [
        ("", True, False),
        ("plain", True, False),
        ("inner", False, False),
        ("inner plain", True, False),
        ("open", True, True),
        ("plain open", True, True),
        ("unopened", True, False),
    ],
)
async def test_only_its_own_networks_decide_a_tasks_egress_and_dns(
    swarm: Swarm, networks: str, has_egress: bool, is_open: bool
) -> None:
    for name, fields in NETWORKS.items():
        await swarm.create_network(name, **fields)
    await swarm.create_service("neighbour", *NETWORKS)
    await swarm.create_service("web", *networks.split())
    sandbox, view = swarm.sandbox("web"), swarm.view("web")
    assert (sandbox.egress, view.forwards, sandbox.open_egress) == (has_egress, has_egress, is_open)
    assert [each for each in NETWORKS if view.find(f"neighbour.{each}")] == sorted(
        networks.split(), key=list(NETWORKS).index
    )


@pytest.mark.parametrize(
    ("network", "has_egress", "is_open"),
    [("plain", True, False), ("inner", False, False), ("open", True, True), ("unopened", True, False)],
)
async def test_its_network_decides_a_containers_egress_and_dns(
    swarm: Swarm, network: str, has_egress: bool, is_open: bool
) -> None:
    await swarm.create_network(network, **NETWORKS[network])
    await swarm.attach("box", network)
    sandbox, view = swarm.sandbox("box"), swarm.view("box")
    assert (sandbox.egress, view.forwards, sandbox.open_egress) == (has_egress, has_egress, is_open)


@pytest.mark.parametrize(
    ("given", "rules", "mode"),
    [
        ("", (), None),
        ("off", ("example.com:443",), None),
        ("", ("example.com:443",), Mode.ENFORCE),
        ("enforce", (), Mode.ENFORCE),
        ("enforce", ("*.example.com:53/udp", "198.51.100.0/24:8000-8014"), Mode.ENFORCE),
        ("learn", ("example.com:443",), Mode.LEARN),
    ],
)
async def test_egress_mode_and_rules_apply_to_their_service_and_no_other(
    swarm: Swarm, given: str, rules: tuple[str, ...], mode: Mode | None
) -> None:
    await swarm.create_service("web", egress_policy=given, allow_to=egress_policy.parse_rules(rules))
    await swarm.create_service("other")
    found = swarm.sandbox("web").egress_policy
    assert (found and (found.mode, found.rules)) == (mode and (mode, rules))
    assert swarm.sandbox("other").egress_policy is None


@pytest.mark.parametrize(
    ("options", "mode"),
    [
        ({}, None),
        ({"policy": "off"}, None),
        ({"policy": "learn"}, Mode.LEARN),
        ({"policy": "enforce"}, Mode.ENFORCE),
    ],
)
async def test_policy_mode_applies_to_its_network_and_no_other(
    swarm: Swarm, options: dict[str, str], mode: Mode | None
) -> None:
    await swarm.create_network("back", options=options)
    await swarm.create_network("front")
    await swarm.create_service("web", "back", "front")
    found = swarm.network("back").policy
    assert (found and found.mode, swarm.network("front").policy) == (mode, None)


@pytest.mark.parametrize(
    ("of_db", "of_containers", "allowed"),
    [
        ([], "", set()),
        (["web:icmp"], "", {"web>db"}),
        (["web:80"], "", set()),
        (["web:icmp@back"], "", {"web>db"}),
        (["web:icmp@front"], "", set()),
        (["*:icmp"], "", {"web>db", "db>db"}),
        (["@attached:icmp"], "", {"box>db"}),
        ([], "web:icmp", {"web>box"}),
        ([], "@attached:icmp", {"box>box"}),
    ],
)
async def test_policy_rules_allow_only_the_pairs_that_they_name(
    swarm: Swarm, of_db: list[str], of_containers: str, allowed: set[str]
) -> None:
    for name in ("back", "front"):
        await swarm.create_network(name, options={"policy": "enforce"})
    await swarm.api.UpdateNetwork(control.UpdateNetworkRequest(ref="back", allow_from=of_containers), None)
    await swarm.create_service("web", "back", "front")
    await swarm.create_service("db", "back", "front", allow_from=policy.parse_rules(of_db))
    await swarm.attach("box", "back")
    ends = ("web", "db", "box")
    assert {f"{a}>{b}" for a in ends for b in ends if swarm.pings("back", a, b)} == allowed


@pytest.mark.parametrize(
    ("options", "is_encrypted"),
    [({}, False), ({"encrypted": ""}, True), ({"encrypted": "true"}, True), ({"encrypted": "false"}, False)],
)
async def test_encrypted_network_arrives_with_its_own_key(
    swarm: Swarm, options: dict[str, str], is_encrypted: bool
) -> None:
    await swarm.create_network("back", options=options)
    await swarm.create_service("web", "back")
    network = swarm.network("back")
    assert (network.encrypted, network.epochs.scope) == (is_encrypted, network.id)
    assert network.epochs.current is not None


async def test_routing_mesh_is_encrypted_by_default(swarm: Swarm) -> None:
    await swarm.create_service("web", endpoint={"ports": [{"published": 8080, "target": 80}]})
    assert swarm.network("ingress").encrypted
