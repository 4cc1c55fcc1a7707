"""Pure translation of leases into sandboxes and statuses."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import ForeignNamespace, LocalEndpoint
from swarmnet.core.network.leases import Egress, Grants, Lease, Mount, State
from swarmnet.worker.network.dns.resolver_alias import needs_alias
from swarmnet.worker.network.interface import Sandbox, SandboxStatus

_PROTOCOLS: Final = {"tcp": types.PORT_PROTOCOL_TCP, "udp": types.PORT_PROTOCOL_UDP}


def build(leases: Iterable[Lease], grants: Grants) -> list[Sandbox]:
    """Return a sandbox for each namespace with connected leases.

    Its hostname is its id, so that a service's name wins even inside a container of the same name.
    """
    by_mount: dict[Mount, list[Lease]] = {}
    for lease in sorted(leases, key=lambda each: each.position):
        if lease.mount is not None and lease.endpoint.addresses:
            by_mount.setdefault(lease.mount, []).append(lease)
    return [_sandbox(mount, own, grants) for mount, own in by_mount.items()]


def _sandbox(mount: Mount, leases: Sequence[Lease], grants: Grants) -> Sandbox:
    adapters = [each.key.adapter for each in leases]
    foreign = ForeignNamespace(
        mount.path,
        mount.needs_egress,
        has_resolver_aliases=any(needs_alias(each.key.adapter, each.interface) for each in leases),
        has_gateway_bridge=any(each.egress is Egress.RUNTIME for each in adapters),
        has_embedded_dns=any(each.has_embedded_dns for each in adapters),
    )
    return Sandbox(
        mount.sandbox_id,
        tuple(_endpoint(each, grants) for each in leases),
        mount.sandbox_id,
        # netavark gives a container's ports to each of its networks
        host_ports=tuple(dict.fromkeys(port for each in leases for port in each.ports)),
        in_use=any(each.state is State.CONNECTED for each in leases),
        serving=True,
        foreign=foreign,
        dns_servers=tuple(dict.fromkeys(one for each in leases for one in each.identity.dns_servers)),
        links=tuple(link for each in leases for link in each.identity.links),
    )


def _endpoint(lease: Lease, grants: Grants) -> LocalEndpoint:
    """Return a lease's endpoint. Without a signature it keeps its interface, but is unplugged."""
    endpoint = lease.endpoint
    ipv4 = tuple(each for each in endpoint.addresses if ":" not in each)
    return replace(
        endpoint,
        id=lease.id,
        addresses=ipv4 if lease.identity.refuses_ipv6 and ipv4 else endpoint.addresses,
        interface=lease.interface,
        is_spare=lease.key.adapter.moves_interface,
        names=lease.published_names,
        signature=endpoint.signature if lease.id in grants.endpoints else b"",
    )


def status_of(lease: Lease) -> dispatcher.TaskStatus:
    """Return the status of a lease that the node keeps."""
    status = dispatcher.TaskStatus(
        task_id=lease.id, state=types.TASK_STATE_RUNNING, retained=lease.state is State.RETAINED
    )
    for port in lease.ports:
        status.host_ports.add(protocol=_PROTOCOLS[port.protocol], published=port.number, target=port.target)
    return status


def problem_of(lease: Lease, status: SandboxStatus | None, grants: Grants) -> tuple[str, bool]:
    """Return why a connected lease cannot send packets, or "", and whether that is final."""
    if status is None or lease.id not in grants.endpoints:
        return "its address is not granted to this node", grants.has_lost(lease.id)
    if (network_id := lease.endpoint.network_id) in status.ready_networks:
        return "", True
    error = status.endpoint_errors.get(network_id, "")
    return error or "the network's keys are not ready", bool(error)
