"""Published ports of services: chosen, held against those of others, and led to the tasks.

Ports in ingress mode are answered by every worker. The mesh for that is made with the first of them:

    network "ingress"    encrypted; the tasks of every service that publishes a port are on it, too
    service "ingress"    global; each node's task takes the connections that come to the node, and has one of
                         those tasks answer them
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmnet.core.limits import PUBLISHED_PORT_FIRST, PUBLISHED_PORT_LAST
from swarmnet.core.network.datapath.ports import reserved_port_use
from swarmnet.core.network.networks import ENCRYPTED
from swarmnet.core.orchestrator.references import References, port_entry, services_using
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.networks import put_network
from swarmnet.manager.control.noun import new_id
from swarmnet.manager.control.specs.service_spec import checked

INGRESS: Final = "ingress"
_HOLDER: Final = ("sleep", "infinity")
"""What a node's task of the mesh runs: its network namespace does the work."""
MAX_PORTS: Final = 500
"""The limit of one service: each port takes an open file of every worker, which works with some 1,000."""
_CHOSEN: Final = range(PUBLISHED_PORT_FIRST, PUBLISHED_PORT_LAST + 1)


def settle_ports(transaction: Transaction, service_id: str, spec: types.ServiceSpec, now: float) -> None:
    """Have the spec, whose networks are ids, say every port, and join the mesh if it publishes there.

    InvalidArgument if a port is taken, ResourceExhausted if none is left to choose.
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
            f"{len(spec.endpoint.ports)} published ports are above the limit of {MAX_PORTS} of one service",
            hint="Publish fewer: every worker has to listen at each of them.",
        )
    given = [port for port in spec.endpoint.ports if port.published]
    if len({(port.protocol, port.published) for port in given}) < len(given):
        raise InvalidArgument("EndpointSpec: duplicate published ports provided", hint="Publish each once.")
    for port in given:
        protocol = types.PortProtocol.Name(port.protocol).rpartition("_")[2].lower()
        if use := reserved_port_use(protocol, port.published):
            raise InvalidArgument(
                f"port {port.published}/{protocol} cannot be published: {use}", hint="Publish another port."
            )
        _check_free(port, _others_at(transaction, port, service_id))
    _choose(transaction, service_id, spec)
    if any(port.mode == types.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports):
        answered = mesh is not None and any(
            each.spec.mesh for each in services_using(transaction, "network", mesh.meta.id)
        )
        if not answered and services_using(transaction, "name", INGRESS):
            raise FailedPrecondition(
                f"service {INGRESS} is in the way of the routing mesh's", hint="Give it another name."
            )
        network = transaction.get(types.Network, mesh.meta.id) if mesh is not None else None
        network = network or _make_network(transaction, now)
        spec.networks.append(network.meta.id)
        if not answered:
            _make_service(transaction, network)


def keep_chosen(spec: types.ServiceSpec, before: types.ServiceSpec) -> None:
    """A port for which no number is asked keeps the one that was chosen before."""
    named = {port_entry(port) for port in spec.endpoint.ports if port.published}
    left = [port for port in before.endpoint.ports if port_entry(port) not in named]
    for port in spec.endpoint.ports:
        asked = port.protocol, port.target, port.mode
        old = next((old for old in left if (old.protocol, old.target, old.mode) == asked), None)
        if not port.published and old is not None:
            port.published = old.published
            left.remove(old)


def _make_network(transaction: Transaction, now: float) -> types.Network:
    if any(each.name == INGRESS for each in transaction.scan(types.Network)):
        raise FailedPrecondition(
            f"network {INGRESS} is in the way of the routing mesh's",
            hint="Make one of another name: `swarmnet network create --ingress --opt encrypted NAME`.",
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


def _make_service(transaction: Transaction, mesh: types.Network) -> None:
    spec = types.ServiceSpec(
        name=INGRESS,
        image="host",
        command=_HOLDER,
        mode=types.SERVICE_MODE_GLOBAL,
        networks=[mesh.meta.id],
        mesh=True,
    )
    transaction.put(types.Service(meta=types.Meta(id=new_id()), spec=checked(spec), spec_version=1))


def _others_at(transaction: Transaction, port: types.PublishedPort, service_id: str) -> list[types.Service]:
    """The other services that publish the port. If another one comes to publish it meanwhile, this is decided
    anew."""
    return [
        each for each in services_using(transaction, "port", port_entry(port)) if each.meta.id != service_id
    ]


def _check_free(port: types.PublishedPort, others: Iterable[types.Service]) -> None:
    """InvalidArgument if the port is taken. Services may publish the same port of different hosts: the
    scheduler keeps them apart."""
    for service in others:
        taken = next(each for each in service.spec.endpoint.ports if port_entry(each) == port_entry(port))
        if not port.mode == taken.mode == types.PUBLISH_MODE_HOST:
            kind = "a host-published" if taken.mode == types.PUBLISH_MODE_HOST else "an ingress"
            raise InvalidArgument(
                f"port '{port.published}' is already in use by service '{service.spec.name}' "
                f"({service.meta.id}) as {kind} port",
                hint="Publish another port, or none: the swarm then chooses a free one.",
            )


def _choose(transaction: Transaction, service_id: str, spec: types.ServiceSpec) -> None:
    entries = {port_entry(port) for port in spec.endpoint.ports}
    numbers = {protocol: iter(_CHOSEN) for protocol in types.PortProtocol.values()}
    for port in spec.endpoint.ports:
        while not port.published:
            chosen = types.PublishedPort(protocol=port.protocol, published=next(numbers[port.protocol], 0))
            if not chosen.published:
                raise ResourceExhausted("no published port is left to choose", hint="Name one below 30000.")
            users = transaction.get_index(References).users("port", port_entry(chosen)).keys() - {service_id}
            if port_entry(chosen) not in entries and not users:
                _others_at(transaction, chosen, service_id)
                port.published = chosen.published
