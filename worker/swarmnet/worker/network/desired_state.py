"""Pure translation of a network assignment and the known endpoints into the data path's desired state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox
from swarmnet.core.network.dns_names import Backends, EndpointGroup, Zone
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.networks import has_open_egress
from swarmnet.worker.network.interface import NetworkAssignment, Sandbox


def desired_networks(
    assignment: NetworkAssignment,
    keys: Mapping[str, Epochs],
    remote: Mapping[str, tuple[Endpoint, ...]],
    zones: Mapping[str, Zone],
) -> tuple[DesiredNetwork, ...]:
    """Return the desired state of each assigned network. The three mappings are keyed by network id.

    `remote` holds other nodes' endpoints; `zones` supplies the backends of each virtual IP.
    """
    networks = []
    for id_, assigned in assignment.networks.items():
        network, targets = assigned.network, zones[id_].targets
        mesh = (each.mac for each in remote[id_] if service_mark(each.id) in assignment.mesh_marks)
        networks.append(
            DesiredNetwork(
                id=id_,
                index=network.index,
                vni=network.vni,
                port=network.port,
                encrypted=network.encrypted,
                subnets=tuple(each.cidr for each in network.subnets),
                peers=assigned.peers,
                epochs=keys.get(id_, Epochs(id_, ())),
                endpoints=remote[id_],
                mtu=network.mtu,
                virtuals=tuple(each for group in assigned.groups for each in _virtual_ips(group, targets)),
                mesh=frozenset(mesh) if network.ingress else None,
                policy=assigned.policy,
            )
        )
    return tuple(networks)


def desired_sandboxes(
    assignment: NetworkAssignment, sandboxes: Iterable[Sandbox], zones: Mapping[str, Zone]
) -> tuple[DesiredSandbox, ...]:
    """Return the desired state of each sandbox: its interfaces, egress and forwarded ports."""
    networks = {id_: each.network for id_, each in assignment.networks.items()}
    internal = {id_ for id_, each in networks.items() if each.internal}
    ingress = {id_ for id_, each in networks.items() if each.ingress}
    open_egress = {id_ for id_, each in networks.items() if has_open_egress(each.options)}
    desired = []
    for sandbox in sandboxes:
        joined = {each.network_id for each in sandbox.endpoints}
        # As in docker, only a sandbox whose networks are all internal has no egress. Ingress does not count.
        ordinary = joined - ingress
        ports = tuple(_mesh_ports(assignment, zones)) if sandbox.is_mesh else ()
        desired.append(
            DesiredSandbox(
                sandbox.id,
                sandbox.endpoints,
                egress=not ordinary or not ordinary <= internal,
                open_egress=not joined.isdisjoint(open_egress),
                ports=ports,
                host_ports=(*(HostPort(p.protocol, p.number, p.number) for p in ports), *sandbox.host_ports),
                is_mesh=sandbox.is_mesh,
                ingress_ports=sandbox.ingress_ports,
            )
        )
    return tuple(desired)


def _mesh_ports(assignment: NetworkAssignment, zones: Mapping[str, Zone]) -> Iterator[MeshPort]:
    """Yield each port that the routing mesh forwards, with its backends."""
    for id_, assigned in assignment.networks.items():
        for group in assigned.groups if assigned.network.ingress else ():
            backends = tuple(map(str, zones[id_].targets.get(service_mark(group.id), ())))
            for port in group.ports:
                yield MeshPort(port.protocol, port.number, port.target, backends)


def _virtual_ips(group: EndpointGroup, targets: Backends) -> Iterator[VirtualIp]:
    backends = targets.get(service_mark(group.id), ())
    for address in group.virtual:
        yield VirtualIp(
            str(address), tuple(str(each) for each in backends if each.version == address.version)
        )
