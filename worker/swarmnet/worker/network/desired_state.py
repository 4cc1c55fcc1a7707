"""Pure translation of a network assignment and the known endpoints into the data path's desired state."""

from collections.abc import Iterator, Mapping, Sequence

from swarmnet.api.v1.types_pb2 import Network
from swarmnet.core.ids import service_mark
from swarmnet.core.network.access import access_of
from swarmnet.core.network.addressing.networks import encrypted_port
from swarmnet.core.network.changes.encrypting import Stage, stage_of
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox, LocalEndpoint, PlainTunnel
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.result_cache import ResultCache
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.interface import AssignedNetwork, NetworkAssignment, Sandbox


class DesiredNetworks:
    """The desired state of each network, which is kept until one of its inputs changes."""

    def __init__(self) -> None:
        self._cache = ResultCache(_desired_network)

    def of(
        self,
        assignment: NetworkAssignment,
        keys: Mapping[str, Epochs],
        remote: Mapping[str, tuple[Endpoint, ...]],
        groups: Mapping[str, NetworkGroups],
    ) -> tuple[DesiredNetwork, ...]:
        """Return the desired state of each assigned network. The three mappings are keyed by network id.

        `remote` holds other nodes' endpoints; `groups` supplies the backends of each virtual IP.
        """
        self._cache.keep_only(assignment.networks)
        return tuple(
            self._cache.of(
                id_,
                id_,
                each,
                keys.get(id_),
                remote[id_],
                groups[id_].virtuals,
                mesh_marks=assignment.mesh_marks,
                in_swarm=assignment.gossip is not None,
            )
            for id_, each in assignment.networks.items()
        )


def _desired_network(
    id_: str,
    assigned: AssignedNetwork,
    epochs: Epochs | None,
    remote: tuple[Endpoint, ...],
    virtuals: tuple[VirtualIp, ...],
    *,
    mesh_marks: frozenset[str],
    in_swarm: bool,
) -> DesiredNetwork:
    network = assigned.network
    mesh = (each.mac for each in remote if service_mark(each.id) in mesh_marks)
    stage, former = stage_of(network), ((each.mtu, each.path_mtu) for each in network.former_mtus)
    is_both = stage in (Stage.PREPARED, Stage.SWITCHED)
    return DesiredNetwork(
        id=id_,
        index=network.index,
        vni=network.vni,
        port=encrypted_port(network) if network.HasField("encrypting") else network.port,
        encrypted=stage is not Stage.PLAIN,
        subnets=tuple(each.cidr for each in network.subnets),
        peers=assigned.peers,
        epochs=Epochs(id_, ()) if epochs is None else epochs,
        endpoints=remote,
        mtu=network.mtu,
        path_mtu=network.path_mtu,
        virtuals=virtuals,
        mesh=frozenset(mesh) if network.ingress else None,
        policy=assigned.policy,
        plain=PlainTunnel(network.port, sends=stage is Stage.PREPARED) if is_both else None,
        agreed=((network.mtu, network.path_mtu), *former) if in_swarm else (),
        step=network.step,
        lanes=tuple(network.lane_indices),
        was_plain=network.encrypted and network.HasField("encrypted_at"),
        name=network.name,
        binds_plain=in_swarm,
    )


class DesiredSandboxes:
    """The desired state of each sandbox, which is kept until the sandbox or one of its networks changes."""

    def __init__(self) -> None:
        self._cache = ResultCache(_desired_sandbox)

    def of(
        self, assignment: NetworkAssignment, sandboxes: Sequence[Sandbox], mesh_ports: tuple[MeshPort, ...]
    ) -> tuple[DesiredSandbox, ...]:
        """Return each sandbox's interfaces, egress and forwarded ports."""
        self._cache.keep_only([each.id for each in sandboxes])
        return tuple(
            self._cache.of(
                each.id,
                each,
                networks_of(each, assignment.networks),
                tuple(e for e in each.endpoints if is_revoked(assignment, each, e)) if each.foreign else (),
                mesh_ports if each.is_mesh else (),
                tuple(_ports_to_mesh(assignment)) if each.is_mesh else (),
            )
            for each in sandboxes
        )


def _desired_sandbox(
    sandbox: Sandbox,
    joined: Sequence[Network | None],
    unplugged: tuple[LocalEndpoint, ...],
    balanced: tuple[MeshPort, ...],
    forwarded: tuple[HostPort, ...],
) -> DesiredSandbox:
    access = access_of(joined)
    is_left_to_runtime = sandbox.foreign is not None and not sandbox.foreign.needs_egress
    return DesiredSandbox(
        sandbox.id,
        tuple(each for each in sandbox.endpoints if each not in unplugged),
        egress=access.has_egress and not is_left_to_runtime,
        open_egress=access.is_open,
        ports=balanced,
        host_ports=forwarded + sandbox.host_ports,
        is_mesh=sandbox.is_mesh,
        ingress_ports=sandbox.ingress_ports,
        client_ports=sandbox.client_ports,
        foreign=sandbox.foreign,
        egress_policy=sandbox.egress_policy,
        unplugged=unplugged,
        in_use=sandbox.in_use,
    )


def networks_of(sandbox: Sandbox, networks: Mapping[str, AssignedNetwork]) -> list[Network | None]:
    """Return the network of each of a sandbox's endpoints, or None if the node's `networks` lack it."""
    return [networks[e.network_id].network if e.network_id in networks else None for e in sandbox.endpoints]


def is_revoked(assignment: NetworkAssignment, sandbox: Sandbox, endpoint: LocalEndpoint) -> bool:
    """Report whether a foreign sandbox's endpoint has lost its network, or its grant."""
    return sandbox.foreign is not None and (
        endpoint.network_id not in assignment.networks or not endpoint.signature
    )


def _ports_to_mesh(assignment: NetworkAssignment) -> Iterator[HostPort]:
    """Yield the host's ports that lead to the mesh sandbox, which receives each under the same number."""
    for assigned in assignment.networks.values():
        for group in assigned.groups if assigned.network.ingress else ():
            yield from (
                HostPort(e.protocol, e.number, e.number, e.host_ip, allow_from=e.allow_from)
                for e in group.ports
            )
