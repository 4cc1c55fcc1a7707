"""Published ports of services: allocation, conflict checks and setup of the routing mesh.

Every worker accepts connections on ports in ingress mode. The first such port creates the routing mesh:

    network "ingress"    encrypted; also joined by the tasks of every service with an ingress port
    service "ingress"    global; its task on each node forwards incoming connections to those tasks
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmnet.core.limits import PUBLISHED_PORT_FIRST, PUBLISHED_PORT_LAST
from swarmnet.core.network.addressing.networks import ENCRYPTED
from swarmnet.core.network.datapath.ports import host_subnet, reserved_port_use
from swarmnet.core.network.rules.port_sources import parse_sources
from swarmnet.core.orchestrator.references import References, port_entry, services_using
from swarmnet.core.store.state import Transaction
from swarmnet.manager.ids import new_id
from swarmnet.manager.network.creation import put_network
from swarmnet.manager.specs.service_spec import validated_spec

INGRESS: Final = "ingress"
_MESH_COMMAND: Final = ("sleep", "infinity")
"""The command of a routing mesh task, which only needs to keep its network namespace alive."""
MAX_PORTS: Final = 500
"""The port limit per service. Each port uses a file descriptor on every worker, which has about 1,000."""
MAX_SOURCES: Final = 1024
"""The limit for the sources of all ports of a service. Each is a firewall rule on every worker."""
_DYNAMIC_PORTS: Final = range(PUBLISHED_PORT_FIRST, PUBLISHED_PORT_LAST + 1)


def resolve_ports(transaction: Transaction, service_id: str, spec: types.ServiceSpec, now: float) -> None:
    """Check and allocate a spec's published ports, and attach it to the ingress network if it needs that.

    The spec's networks must already be IDs. Raise InvalidArgument if a port is taken, and ResourceExhausted
    if no port is free.
    """
    if spec.mesh:
        return
    mesh = next((each for each in transaction.scan(types.Network) if each.ingress), None)
    if mesh is not None:
        spec.networks[:] = [each for each in spec.networks if each != mesh.meta.id]
    if not spec.endpoint.ports:
        return
    if len(spec.endpoint.ports) > MAX_PORTS:
        raise InvalidArgument(
            f"{len(spec.endpoint.ports)} published ports are above the limit of {MAX_PORTS} per service",
            hint="Publish fewer ports: every worker must listen on each of them.",
        )
    _normalize_sources(spec)
    for port in spec.endpoint.ports:
        _check_options(transaction, port, spec, mesh)
    given = [port for port in spec.endpoint.ports if port.published]
    if len({(port.protocol, port.published) for port in given}) < len(given):
        raise InvalidArgument(
            "EndpointSpec: duplicate published ports provided",
            hint="Publish each port once. For several host addresses, give a subnet that contains them.",
        )
    for port in given:
        if use := _reserved_use(transaction, port):
            raise InvalidArgument(
                f"port {port.published}/{_protocol(port)} cannot be published: {use}",
                hint="Publish another port.",
            )
        _check_free(port, _other_publishers(transaction, port, service_id))
    _allocate_ports(transaction, service_id, spec)
    if any(port.mode == types.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports):
        has_mesh_service = mesh is not None and any(
            each.spec.mesh for each in services_using(transaction, "network", mesh.meta.id)
        )
        if not has_mesh_service and services_using(transaction, "name", INGRESS):
            raise FailedPrecondition(
                f"cannot create the routing mesh: a service named {INGRESS} exists",
                hint="Recreate that service under another name.",
            )
        network = transaction.get(types.Network, mesh.meta.id) if mesh is not None else None
        network = network or _create_mesh_network(transaction, now)
        spec.networks.append(network.meta.id)
        if not has_mesh_service:
            _create_mesh_service(transaction, network)


def keep_allocated_ports(spec: types.ServiceSpec, before: types.ServiceSpec) -> None:
    """Give each port in `spec` without a published number the number that it had in `before`."""
    named = {port_entry(port) for port in spec.endpoint.ports if port.published}
    unmatched = [port for port in before.endpoint.ports if port_entry(port) not in named]
    for port in spec.endpoint.ports:
        key = port.protocol, port.target, port.mode
        old = next((old for old in unmatched if (old.protocol, old.target, old.mode) == key), None)
        if not port.published and old is not None:
            port.published = old.published
            unmatched.remove(old)


def _protocol(port: types.PublishedPort) -> str:
    return types.PortProtocol.Name(port.protocol).rpartition("_")[2].lower()


def _reserved_use(transaction: Transaction, port: types.PublishedPort) -> str:
    # The VXLAN port never changes, so the cluster object need not become a precondition.
    vxlan_port = next((each.data_path_port for each in transaction.scan(types.Cluster)), 0)
    return reserved_port_use(_protocol(port), port.published, vxlan_port)


def _normalize_sources(spec: types.ServiceSpec) -> None:
    """Rewrite the sources of the spec's ports as canonical CIDRs. Raise InvalidArgument."""
    if (count := sum(len(port.allow_from) for port in spec.endpoint.ports)) > MAX_SOURCES:
        raise InvalidArgument(
            f"{count} sources of published ports are above the limit of {MAX_SOURCES} per service",
            hint="Use larger subnets or fewer ports: a source counts once for each port.",
        )
    for port in spec.endpoint.ports:
        try:
            port.allow_from[:] = parse_sources(port.allow_from)
        except InvalidArgument as error:
            name = f"{port.published or port.target}/{_protocol(port)}"
            raise InvalidArgument(f"port {name}: {error.message}", hint=error.hint) from None


def _check_options(
    transaction: Transaction, port: types.PublishedPort, spec: types.ServiceSpec, mesh: types.Network | None
) -> None:
    """Raise InvalidArgument unless workers can honour the port's host address and client address."""
    if not port.host_ip:
        return
    subnet = _parse_host_ip(port.host_ip)
    if subnet.version == 4 or (port.protocol == types.PORT_PROTOCOL_TCP and not port.keep_client_address):
        return
    own = [transaction.get(types.Network, id_) for id_ in spec.networks]
    networks = [mesh] if port.mode == types.PUBLISH_MODE_INGRESS else own
    subnets = (each.cidr for network in networks if network is not None for each in network.subnets)
    if subnet.is_loopback or not any(":" in each for each in subnets):
        raise InvalidArgument(
            f"cannot publish target port {port.target} on {port.host_ip}: clients would pass a TCP proxy, "
            "which carries neither UDP nor their addresses",
            hint="Publish it on an IPv4 address. An IPv6 address other than ::1 works if the ingress network "
            "(in host mode, a network of the service) has IPv6.",
        )


def _parse_host_ip(text: str) -> IPv4Network | IPv6Network:
    with suppress(ValueError):
        subnet = host_subnet(text)
        is_mapped = isinstance(subnet, IPv6Network) and subnet.network_address.ipv4_mapped
        if not (
            "%" in text or is_mapped or subnet.is_multicast or (subnet.version == 6 and subnet.is_link_local)
        ):
            return subnet
    raise InvalidArgument(
        f"invalid host address {text[:64]!r} of a published port",
        hint="Give a unicast address such as 127.0.0.1, or a subnet without host bits such as 10.0.0.0/8.",
    )


def _create_mesh_network(transaction: Transaction, now: float) -> types.Network:
    if any(each.name == INGRESS for each in transaction.scan(types.Network)):
        raise FailedPrecondition(
            f"cannot create the routing mesh: a network named {INGRESS} exists",
            hint="Create the ingress network under another name: `swarmnet network create --ingress NAME`.",
        )
    network = types.Network(
        meta=types.Meta(id=new_id()),
        name=INGRESS,
        driver="overlay",
        scope="swarm",
        encrypted=True,
        ingress=True,
        options={ENCRYPTED: ""},
    )
    put_network(transaction, network, now)
    return network


def _create_mesh_service(transaction: Transaction, mesh: types.Network) -> None:
    spec = types.ServiceSpec(
        name=INGRESS,
        image="host",
        command=_MESH_COMMAND,
        mode=types.SERVICE_MODE_GLOBAL,
        networks=[mesh.meta.id],
        mesh=True,
    )
    transaction.put(types.Service(meta=types.Meta(id=new_id()), spec=validated_spec(spec), spec_version=1))


def _other_publishers(
    transaction: Transaction, port: types.PublishedPort, service_id: str
) -> list[types.Service]:
    """Return the other services that publish a port. A concurrent change to them retries the transaction."""
    return [
        each for each in services_using(transaction, "port", port_entry(port)) if each.meta.id != service_id
    ]


def _check_free(port: types.PublishedPort, others: Iterable[types.Service]) -> None:
    """Raise InvalidArgument if one of `others` conflicts with the port.

    Services may share a port in host mode, because the scheduler places them on different nodes.
    """
    for service in others:
        taken = next(each for each in service.spec.endpoint.ports if port_entry(each) == port_entry(port))
        if not port.mode == taken.mode == types.PUBLISH_MODE_HOST:
            kind = "a host-published" if taken.mode == types.PUBLISH_MODE_HOST else "an ingress"
            raise InvalidArgument(
                f"port '{port.published}' is already in use by service '{service.spec.name}' "
                f"({service.meta.id}) as {kind} port",
                hint="Publish another port, or omit the number to get a free one.",
            )


def _allocate_ports(transaction: Transaction, service_id: str, spec: types.ServiceSpec) -> None:
    entries = {port_entry(port) for port in spec.endpoint.ports}
    numbers = {protocol: iter(_DYNAMIC_PORTS) for protocol in types.PortProtocol.values()}
    for port in spec.endpoint.ports:
        while not port.published:
            chosen = types.PublishedPort(protocol=port.protocol, published=next(numbers[port.protocol], 0))
            if not chosen.published:
                raise ResourceExhausted("no free port is left to publish", hint="Specify a port below 30000.")
            users = transaction.get_index(References).users("port", port_entry(chosen)).keys() - {service_id}
            if port_entry(chosen) not in entries and not users and not _reserved_use(transaction, chosen):
                _other_publishers(transaction, chosen, service_id)
                port.published = chosen.published
