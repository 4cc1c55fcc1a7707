"""What an assignment means for this node: pure translations of the managers' words into the worker's."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address
from types import MappingProxyType

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.balancing import HostPort, Published, Virtual
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
    Peer,
)
from swarmnet.core.network.dns_names import Rotation
from swarmnet.core.network.endpoints import Endpoint, number_of
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, Derivation, EpochSecret
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.networks import has_open_egress
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.cidr import ip_of
from swarmnet.worker.network.datapath.report import NetworkReport, Report

_ROLES = {
    types.EPOCH_ROLE_NEXT: Role.NEXT,
    types.EPOCH_ROLE_CURRENT: Role.CURRENT,
    types.EPOCH_ROLE_PREVIOUS: Role.PREVIOUS,
}
_PROTOCOLS = {types.PORT_PROTOCOL_TCP: "tcp", types.PORT_PROTOCOL_UDP: "udp"}
_NONE: Mapping[str, str] = MappingProxyType({})
Held = tuple[tuple[int, ...], int]
"""Epochs that can be received, and the one used to send (0 = none)."""


def keys_of(assignment: dispatcher.Assignment) -> tuple[dict[str, Epochs], dict[str, str]]:
    """The epochs of every scope that this node is entitled to; and of those whose keys make no sense, why."""
    keys, senseless = dict[str, Epochs](), dict[str, str]()
    for scope in assignment.keys:
        try:
            keys[scope.scope] = _epochs(scope)
        except (ValueError, KeyError) as error:
            senseless[scope.scope] = f"the managers sent keys that make no sense: {error}"
    return keys, senseless


def _epochs(keys: dispatcher.ScopeKeys) -> Epochs:
    live = (Epoch(_secret(keys.scope, e), _ROLES[e.role], decode(e.pair_keys)) for e in keys.epochs)
    return epochs(keys.scope, live)


def _secret(scope: str, key: dispatcher.EpochKey) -> EpochSecret:
    secret, derivation = SecretBytes(key.secret), Derivation(key.derivation)
    return EpochSecret(scope, key.number, secret, derivation, frozenset(key.unpaired))


def is_wanted(task: types.Task) -> bool:
    """Whether the managers want it to run."""
    return task.desired_state <= types.TASK_STATE_RUNNING


def desired(
    assignment: dispatcher.Assignment,
    keys: Mapping[str, Epochs],
    underlay: tuple[str, bool],
    connected: Collection[str],
    heard: Callable[[str], tuple[Endpoint, ...]],
    *,
    targets: Mapping[str, Rotation],
    pair_key: PairKey | None = None,
) -> Desired:
    """The whole data path. `underlay`: this node's data-path address, and whether its ESP goes in UDP.

    `connected` are the tasks, by id, that run or are to; `heard` gives the endpoints of other nodes on a
    network; `targets` has, by network, where new connections to its services go.
    """
    tasks = (each.task for each in assignment.tasks if each.task.meta.id in connected)
    internal = frozenset(each.network.meta.id for each in assignment.networks if each.network.internal)
    mesh = frozenset(each.network.meta.id for each in assignment.networks if each.network.ingress)
    opened = frozenset(
        each.network.meta.id for each in assignment.networks if has_open_egress(each.network.options)
    )
    ingress_ports = _ingress_ports(assignment)
    mesh_marks = _mesh_marks(assignment, ingress_ports)
    return Desired(
        node_id=assignment.node_id,
        node_index=assignment.node_index,
        address=underlay[0],
        networks=tuple(
            _network(each, keys, heard, targets[each.network.meta.id], mesh_marks)
            for each in assignment.networks
        ),
        tasks=tuple(
            DesiredSandbox(
                task.meta.id,
                tuple(LocalEndpoint(a.network_id, _addresses(a), a.mac) for a in task.attachments),
                egress=_has_way_out(task, internal, mesh),
                open_egress=any(each.network_id in opened for each in task.attachments),
                ports=(ports := tuple(_published(assignment, targets)) if task.spec.mesh else ()),
                host_ports=(*(HostPort(p.protocol, p.number, p.number) for p in ports), *_host_ports(task)),
                is_mesh=task.spec.mesh,
                ingress_ports=ingress_ports.get(task.service_id, frozenset()),
            )
            for task in tasks
        ),
        encap=underlay[1],
        pair_key=pair_key,
    )


def _has_way_out(task: types.Task, internal: frozenset[str], mesh: frozenset[str]) -> bool:
    """Unless all its networks are internal, as docker has it; also without any network. The routing mesh's
    counts for nothing: a task is only reached by it."""
    on = {each.network_id for each in task.attachments} - mesh
    return not on or not on <= internal


def _network(
    assigned: dispatcher.AssignedNetwork,
    keys: Mapping[str, Epochs],
    heard: Callable[[str], tuple[Endpoint, ...]],
    targets: Rotation,
    mesh_marks: Collection[str],
) -> DesiredNetwork:
    network = assigned.network
    mesh = (each.mac for each in heard(network.meta.id) if service_mark(each.task_id) in mesh_marks)
    return DesiredNetwork(
        id=network.meta.id,
        index=network.index,
        vni=network.vni,
        port=network.port,
        encrypted=network.encrypted,
        subnets=tuple(each.cidr for each in network.subnets),
        peers=tuple(
            Peer(peer.node_id, peer.node_index, peer.data_path_address, peer.data_path_udp, peer.pair_key)
            for peer in assigned.peers
        ),
        epochs=keys.get(network.meta.id, Epochs(network.meta.id, ())),
        endpoints=heard(network.meta.id),
        mtu=network.mtu,
        virtuals=tuple(virtual for each in assigned.services for virtual in _virtuals(each, targets)),
        mesh=frozenset(mesh) if network.ingress else None,
    )


def _mesh_marks(
    assignment: dispatcher.Assignment, ingress_ports: Mapping[str, Collection[object]]
) -> set[str]:
    """Identify the routing mesh's service: by this node's task of it, and because every other service is on
    the ingress network only while it publishes a port there."""
    own = (each.task.service_id for each in assignment.tasks if each.task.spec.mesh)
    without_ports = (service_id for service_id, ports in ingress_ports.items() if not ports)
    return set(map(service_mark, (*own, *without_ports)))


def _ingress_ports(assignment: dispatcher.Assignment) -> dict[str, frozenset[tuple[str, int]]]:
    """Return the protocols and ports that the routing mesh forwards to, by service id."""
    return {
        service.id: frozenset((_PROTOCOLS[port.protocol], port.target) for port in service.ports)
        for assigned in assignment.networks
        if assigned.network.ingress
        for service in assigned.services
    }


def _published(assignment: dispatcher.Assignment, targets: Mapping[str, Rotation]) -> Iterator[Published]:
    """What this node's task of the routing mesh answers for the others."""
    for assigned in (each for each in assignment.networks if each.network.ingress):
        for service in assigned.services:
            tasks = targets[assigned.network.meta.id].get(service_mark(service.id), ())
            for port in service.ports:
                yield Published(
                    _PROTOCOLS[port.protocol], port.published, port.target, tuple(map(str, tasks))
                )


def _host_ports(task: types.Task) -> Iterator[HostPort]:
    for port in task.spec.endpoint.ports:
        if port.mode == types.PUBLISH_MODE_HOST:
            yield HostPort(_PROTOCOLS[port.protocol], port.published, port.target)


def _virtuals(service: dispatcher.NetworkService, targets: Rotation) -> Iterator[Virtual]:
    tasks = targets.get(service_mark(service.id), ())
    for address in service.addresses:
        version = ip_address(address).version
        yield Virtual(address, tuple(str(each) for each in tasks if each.version == version))


def _addresses(attachment: types.Attachment) -> tuple[str, ...]:
    return tuple(each for each in (attachment.address, attachment.address_v6) if each)


def running_tasks(statuses: Mapping[str, dispatcher.TaskStatus]) -> frozenset[str]:
    return frozenset(id_ for id_, each in statuses.items() if each.state == types.TASK_STATE_RUNNING)


def peers_of(assigned: dispatcher.AssignedNetwork) -> frozenset[str]:
    return frozenset(each.node_id for each in assigned.peers)


def own_endpoints(
    assignment: dispatcher.Assignment, network_id: str, connected: Collection[str], running: Collection[str]
) -> list[tuple[Endpoint, bytes]]:
    """This node's endpoints on a network, with the managers' signatures, to be told to its peers.

    Of the `running` tasks, those that are to run on take new connections.
    """
    endpoints = []
    for task in (each.task for each in assignment.tasks if each.task.meta.id in connected):
        for attachment in task.attachments:
            if attachment.network_id == network_id and attachment.signature:
                ip, id_ = ip_of(attachment.address), task.meta.id
                node_id, number = assignment.node_id, number_of(attachment.signature)
                serving, superseded = id_ in running and is_wanted(task), id_ in running and task.superseded
                endpoint = Endpoint(network_id, id_, ip, attachment.mac, node_id, serving, number, superseded)
                endpoints.append((endpoint, attachment.signature))
    return endpoints


def obstacle(task: types.Task, report: Report) -> str:
    """Why the task cannot be started now; empty when it can: its networks stand, it is connected, and its
    ports are published."""
    for attachment in task.attachments:
        network = report.networks.get(attachment.network_id)
        if network is None:
            return f"network {attachment.network_id} is not on this node"
        if network.error:
            return network.error
    return report.tasks.get(task.meta.id) or report.unpublished.get(task.meta.id, "")


def status_of(task: types.Task, known: dispatcher.TaskStatus | None, report: Report) -> dispatcher.TaskStatus:
    """What the managers are told of the task. One that runs and is not connected as it should be has a
    hint."""
    if known is None:
        return _unstarted(task, report)
    if known.state != types.TASK_STATE_RUNNING or not (trouble := obstacle(task, report)):
        return known
    hinted = dispatcher.TaskStatus(hint=f"not connected as it should be: {trouble}")
    hinted.MergeFrom(known)
    return hinted


def _unstarted(task: types.Task, report: Report) -> dispatcher.TaskStatus:
    """The status of a task that has not been started: why it waits, or that it need not start any more."""
    if is_wanted(task):
        state, message = types.TASK_STATE_PREPARING, obstacle(task, report)
    else:
        state, message = types.TASK_STATE_SHUTDOWN, "stopped before it started"
    return dispatcher.TaskStatus(task_id=task.meta.id, state=state, message=message)


def key_report(
    keys: Iterable[str],
    encrypted: Collection[str],
    networks: Mapping[str, NetworkReport],
    gossip: Callable[[str], Held],
    senseless: Mapping[str, str] = _NONE,
    *,
    retired: Mapping[str, int] = MappingProxyType({}),
) -> dispatcher.KeyReport:
    """What this node really has of each scope. An encrypted network's epoch counts once both the kernel and
    gossip have it, and as sent with once both send with it. `senseless`: as `keys_of` found them.
    `retired`: as RetiredEpochs.refused."""
    report = dispatcher.KeyReport()
    for scope in sorted({*keys, *senseless}):
        installed, sending = gossip(scope)
        network = networks.get(scope) if scope != GOSSIP_SCOPE else None
        if scope in encrypted:
            kernel = network if network is not None else NetworkReport()
            installed = tuple(each for each in installed if each in kernel.installed)
            sending = sending if sending == kernel.sending else 0
        report.scopes.add(
            scope=scope,
            installed=installed,
            sending=sending,
            error=senseless.get(scope) or (network.error if network is not None else ""),
            exhausted=network is not None and network.exhausted,
            retired=retired.get(scope, 0),
        )
    return report
