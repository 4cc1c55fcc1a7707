"""Pure translation of a network assignment and the known endpoints into the data path's desired state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from swarmnet.core.ids import service_mark
from swarmnet.core.network.access import Access, access_of
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox, LocalEndpoint, PlainTunnel
from swarmnet.core.network.encrypting import Stage, stage_of
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.networks import encrypted_port
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.interface import AssignedNetwork, NetworkAssignment, Sandbox


def desired_networks(
    assignment: NetworkAssignment,
    keys: Mapping[str, Epochs],
    remote: Mapping[str, tuple[Endpoint, ...]],
    groups: Mapping[str, NetworkGroups],
) -> tuple[DesiredNetwork, ...]:
    """Return the desired state of each assigned network. The three mappings are keyed by network id.

    `remote` holds other nodes' endpoints; `groups` supplies the backends of each virtual IP.
    """
    networks = []
    for id_, assigned in assignment.networks.items():
        network = assigned.network
        mesh = (each.mac for each in remote[id_] if service_mark(each.id) in assignment.mesh_marks)
        stage, former = stage_of(network), ((each.mtu, each.path_mtu) for each in network.former_mtus)
        is_both = stage in (Stage.PREPARED, Stage.SWITCHED)
        networks.append(
            DesiredNetwork(
                id=id_,
                index=network.index,
                vni=network.vni,
                port=encrypted_port(network) if network.HasField("encrypting") else network.port,
                encrypted=stage is not Stage.PLAIN,
                subnets=tuple(each.cidr for each in network.subnets),
                peers=assigned.peers,
                epochs=keys.get(id_, Epochs(id_, ())),
                endpoints=remote[id_],
                mtu=network.mtu,
                path_mtu=network.path_mtu,
                virtuals=groups[id_].virtuals,
                mesh=frozenset(mesh) if network.ingress else None,
                policy=assigned.policy,
                plain=PlainTunnel(network.port, sends=stage is Stage.PREPARED) if is_both else None,
                agreed=((network.mtu, network.path_mtu), *former) if assignment.has_steps else (),
                step=network.step,
                lanes=tuple(network.lane_indices),
                was_plain=network.encrypted and network.HasField("encrypted_at"),
                name=network.name,
                binds_plain=assignment.binds_plain,
            )
        )
    return tuple(networks)


def desired_sandboxes(
    assignment: NetworkAssignment, sandboxes: Iterable[Sandbox], mesh_ports: tuple[MeshPort, ...]
) -> tuple[DesiredSandbox, ...]:
    """Return the desired state of each sandbox: its interfaces, egress and forwarded ports."""
    desired = []
    for sandbox in sandboxes:
        access = access_of_sandbox(sandbox, assignment.networks)
        is_left_to_runtime = sandbox.foreign is not None and not sandbox.foreign.needs_egress
        unplugged = tuple(each for each in sandbox.endpoints if is_revoked(assignment, sandbox, each))
        forwarded = tuple(_ports_to_mesh(assignment)) if sandbox.is_mesh else ()
        desired.append(
            DesiredSandbox(
                sandbox.id,
                tuple(each for each in sandbox.endpoints if each not in unplugged),
                egress=access.has_egress and not is_left_to_runtime,
                open_egress=access.is_open,
                ports=mesh_ports if sandbox.is_mesh else (),
                host_ports=forwarded + sandbox.host_ports,
                is_mesh=sandbox.is_mesh,
                ingress_ports=sandbox.ingress_ports,
                client_ports=sandbox.client_ports,
                foreign=sandbox.foreign,
                egress_policy=sandbox.egress_policy,
                unplugged=unplugged,
                in_use=sandbox.in_use,
            )
        )
    return tuple(desired)


def access_of_sandbox(sandbox: Sandbox, networks: Mapping[str, AssignedNetwork]) -> Access:
    """Return what a sandbox's networks let it do. `networks` are the node's, by id."""
    assigned = (networks.get(each.network_id) for each in sandbox.endpoints)
    return access_of(each.network if each else None for each in assigned)


def is_revoked(assignment: NetworkAssignment, sandbox: Sandbox, endpoint: LocalEndpoint) -> bool:
    """Report whether a foreign sandbox's endpoint has lost its network, or the managers' grant."""
    return sandbox.foreign is not None and (
        endpoint.network_id not in assignment.networks
        or (assignment.gossip is not None and not endpoint.signature)
    )


def _ports_to_mesh(assignment: NetworkAssignment) -> Iterator[HostPort]:
    """Yield the host's ports that lead to the mesh sandbox, which receives each under the same number."""
    for assigned in assignment.networks.values():
        for group in assigned.groups if assigned.network.ingress else ():
            yield from (
                HostPort(e.protocol, e.number, e.number, e.host_ip, allow_from=e.allow_from)
                for e in group.ports
            )
