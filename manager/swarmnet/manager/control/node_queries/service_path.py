"""The TestService RPC: plans the hops from each node to a service and makes the nodes test them."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.health_pb2 import (
    HOP_KIND_ADDRESS,
    HOP_KIND_NAME,
    HOP_KIND_PUBLISHED,
    HOP_KIND_TASK,
    Hop,
    HopKind,
    HopsQuestion,
    NodeHops,
)
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.addressing.addresses import bare
from swarmnet.core.network.datapath.ports import is_published_on
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.store.state import State
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.incomplete_tasks import incomplete_tasks
from swarmnet.manager.control.paging import enforce_size_limit
from swarmnet.manager.specs import lookup

MAX_TASKS: Final = 20
MAX_PORTS: Final = 5
_LOOPBACK: Final = "127.0.0.1"
"""The address at which a host always reaches its published ports."""


class ServicePathHandlers(HandlerGroup):
    async def TestService(
        self, request: control.TestServiceRequest, context: object
    ) -> control.TestServiceResponse:
        state = self._store.state
        service = lookup.service(state, request.ref)
        name = service.spec.name
        ports = _ports(service, request.ports)
        running = [
            each
            for each in state.get_index(Placement).tasks_of(service.meta.id).values()
            if _is_running(each)
        ]
        if not running:
            raise FailedPrecondition(
                f"service {name} has no running task", hint=f"Run `swarmnet service ps {name}` to see why."
            )
        running.sort(key=lambda task: (task.slot, task.node_id))
        ready = [each for each in state.all(types.Node) if _is_ready_worker(each)]
        hops = {each.meta.id: list(_hops(state, service, running, ports, each.meta.id)) for each in ready}
        if not any(hops.values()):
            raise FailedPrecondition(
                f"no node has a path to service {name}",
                hint=f"Attach it to a network: `swarmnet service update --network-add NETWORK {name}`.",
            )
        denied = [
            f"{self._hostname(node_id)}: {hop.error}"
            for node_id, each in hops.items()
            for hop in each
            if hop.error
        ]
        hops = {node_id: [hop for hop in each if not hop.error] for node_id, each in hops.items()}
        results = await asyncio.gather(*(self._test_hops(*each) for each in hops.items() if each[1]))
        found = control.TestServiceResponse(
            nodes=results,
            tasks=len(running),
            tried=len(running[:MAX_TASKS]),
            denied=denied,
            incomplete_tasks=await incomplete_tasks(running, self._context.hint, self._hostname),
        )
        return enforce_size_limit(found, "Specify a single port.")

    async def _test_hops(self, node_id: str, hops: list[Hop]) -> NodeHops:
        question = dispatcher.Question(hops=HopsQuestion(hops=hops))
        answer = (await self._context.ask([node_id], question))[node_id]
        view = answer.hops
        view.node_id, view.hostname, view.error = node_id, self._hostname(node_id), answer.error
        return view


def _ports(service: types.Service, requested: Sequence[int]) -> list[int]:
    """Return the target ports to test. Raise InvalidArgument if there are none or too many."""
    name = service.spec.name
    published = {each.target for each in service.spec.endpoint.ports if _is_tcp(each)}
    ports = sorted(set(requested) or published)
    if not ports:
        raise InvalidArgument(
            f"service {name} publishes no TCP port", hint="Specify the tasks' port, such as --port 80."
        )
    if len(ports) > MAX_PORTS:
        raise InvalidArgument(
            f"cannot test {len(ports)} ports: the limit is {MAX_PORTS}",
            hint=f"Select fewer, such as --port {ports[0]}.",
        )
    if invalid := [each for each in ports if not 0 < each < 65536]:
        raise InvalidArgument(f"invalid port {invalid[0]}", hint="Use a port from 1 to 65535.")
    return ports


def _hops(
    state: State, service: types.Service, running: Sequence[types.Task], ports: Sequence[int], node_id: str
) -> Iterator[Hop]:
    """Yield the hops to test from one node, in the order in which a client would use them.

    A hop with an error stands for a port that the policy denies to all of the node's tasks.
    """
    local_tasks = sorted(
        (each for each in state.get_index(Placement).tasks_on(node_id).values() if _is_running(each)),
        key=lambda task: task.service_id == service.meta.id,
    )
    virtual = {
        vip.network_id: vip.address or vip.address_v6
        for vip in service.virtual_addresses
        if not _is_mesh(state.get(types.Network, vip.network_id))
    }
    entries = service.spec.endpoint.ports
    forwarded = {each.target for each in entries if _is_tcp(each) and each.mode == types.PUBLISH_MODE_INGRESS}
    vips = [bare(each) for each in virtual.values()]
    for network_id in dict.fromkeys(each.network_id for task in running for each in task.attachments):
        network = state.get(types.Network, network_id)
        is_mesh = _is_mesh(network)  # only the mesh's own tasks connect over the ingress network
        clients = [
            task for task in local_tasks if (task.spec.mesh or not is_mesh) and _address(task, network_id)
        ]
        if network is None or not clients:
            continue
        start = Hop(task_id=clients[0].meta.id, network=network.name)
        if not is_mesh:  # the ingress network has no DNS names
            yield _hop(start, HOP_KIND_NAME, service.spec.name, vips)
        for port in (each for each in ports if each in forwarded or not is_mesh):
            start.task_id = _allowed_client(state, clients, network, service, port)
            if not start.task_id:
                yield Hop(error=f"port {port} on network {network.name} is denied by policy")
                continue
            if address := virtual.get(network_id):
                yield _hop(start, HOP_KIND_ADDRESS, service.spec.name, [bare(address)], port)
            for task in running[:MAX_TASKS]:
                if address := _address(task, network_id):
                    yield _hop(start, HOP_KIND_TASK, lookup.title(state, task), [bare(address)], port)
    has_task = any(each.node_id == node_id for each in running)
    for entry in entries:
        if (
            _is_tcp(entry)
            and entry.target in ports
            and (has_task or entry.mode == types.PUBLISH_MODE_INGRESS)
        ):
            for address in _host_addresses(state.get(types.Node, node_id), entry)[:1]:
                yield _hop(Hop(), HOP_KIND_PUBLISHED, service.spec.name, [address], entry.published)


def _host_addresses(node: types.Node | None, port: types.PublishedPort) -> list[str]:
    """Return the addresses that a node is known to have and to publish the port on."""
    if node is not None and node.capabilities.network_only:
        return []
    known = _LOOPBACK, node.data_path_address if node is not None else "", "::1"
    return [each for each in known if each and is_published_on(port.host_ip, each)]


def _allowed_client(
    state: State, clients: Iterable[types.Task], network: types.Network, service: types.Service, port: int
) -> str:
    """Return the ID of the first task that the policy lets connect to the service's TCP port, or ""."""
    is_open = policy.mode_of(network.options) is policy.Mode.OFF
    rules = policy.rules_on(service.spec.allow_from, network.name)
    for task in clients:
        source = task.spec.name if task.service_id else policy.ATTACHED
        owner = state.get(types.Service, task.service_id)
        stack = owner.spec.labels.get(STACK_LABEL, "") if owner else ""
        # Also in learn mode, where a test connection without a rule would become a suggested rule.
        if is_open or policy.allowing_rule(rules, source, types.RULE_PROTOCOL_TCP, port, stack):
            return task.meta.id
    return ""


def _hop(start: Hop, kind: HopKind.ValueType, to: str, addresses: Iterable[str], port: int = 0) -> Hop:
    hop = Hop(kind=kind, to=to, addresses=addresses, port=port)
    hop.MergeFrom(start)
    return hop


def _address(task: types.Task, network_id: str) -> str:
    """Return a task's address on a network, or an empty string if it is not attached."""
    return next((e.address or e.address_v6 for e in task.attachments if e.network_id == network_id), "")


def _is_mesh(network: types.Network | None) -> bool:
    return network is not None and network.ingress


def _is_tcp(port: types.PublishedPort) -> bool:
    return port.protocol == types.PORT_PROTOCOL_TCP


def _is_running(task: types.Task) -> bool:
    return is_running(task) and task.desired_state == types.TASK_STATE_RUNNING and not task.retained


def _is_ready_worker(node: types.Node) -> bool:
    return node.role == types.ROLE_WORKER and node.state == types.NODE_STATE_READY
