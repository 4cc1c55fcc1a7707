"""The connections that can be tried in a swarm, and the result that the manual promises for each."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import pairwise, product
from typing import Final

from tests.explore.model.access import Verdict, admits, may_enter, may_leave, networks_of, verdict
from tests.explore.model.state import (
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PORT_KEYS,
    PROTOCOLS,
    SWARM_PORT,
    TARGET_PORTS,
    Endpoint,
    Model,
    Placement,
    Port,
    PortKey,
)

_TARGETS: Final = tuple(product(TARGET_PORTS, PROTOCOLS))


class Flow(StrEnum):
    NEW = ""
    LARGE = "large"
    """A datagram that must be fragmented."""
    LASTING = "lasting"
    """The same UDP flow in every check, like a client that never opens a new socket."""


@dataclass(frozen=True, eq=False, kw_only=True)
class Route:
    """A connection to try. Each server replies with its ID, its port and the client's address."""

    source: Endpoint
    address: str
    port: int
    protocol: str
    servers: tuple[Endpoint, ...]
    network: str = ""
    service: str = ""
    """The service among whose tasks the connection is balanced."""
    via: str = ""
    """The host whose published port is used."""
    encrypted: bool = False
    flow: Flow = Flow.NEW

    def verdict(self, model: Model) -> Verdict:
        """Return the verdict in any later state too, as long as the source and the server run."""
        raise NotImplementedError

    def outcomes(self, models: Sequence[Model]) -> set[Verdict]:
        """Return the verdicts in these states. A name that was resolved in any mode stays resolved."""
        return {Verdict.ALLOWED if (each := self.verdict(model)).passes else each for model in models}

    def target_port(self) -> int:
        return self.port

    def client_addresses(self) -> list[str] | None:
        """Return the addresses as which the server may see the client, or None for any."""
        return None

    @property
    def overlay(self) -> str:
        """The network that carries the connection between hosts, if any."""
        return "ingress" if self.via and self.service else self.network

    def hosts(self) -> set[str]:
        return {self.source.host, self.via, *(each.host for each in self.servers)} - {""}

    def preferred(self, model: Model) -> tuple[Endpoint, ...]:
        prefers_node = self.service in model.services and model.services[self.service].prefers_node
        local = tuple(each for each in self.servers if each.host == (self.via or self.source.host))
        return local if prefers_node and local else self.servers

    def mistake(self, model: Model, reply: str | None) -> str:
        """Return what is wrong with the reply to a new connection in a settled swarm."""
        expected = self.verdict(model) if self.servers else Verdict.DENIED
        if reply is None:
            return f"no answer from {_names(self.servers)}" if expected.passes else ""
        server, port, client = reply.split()[:3]
        preferred = self.preferred(model)
        if expected is Verdict.DENIED:
            return f"denied, but {server} answers"
        if all(each.id != server for each in preferred):
            return f"{server} answers instead of {_names(preferred)}"
        if int(port) != self.target_port():
            return f"port {port} answers"
        return "" if client in (self.client_addresses() or [client]) else f"the server sees {client}"

    def __str__(self) -> str:
        notes = " ".join(filter(None, (self.service, self.network, self.via, self.flow)))
        return f"{self.source} > {self.address} {self.port}/{self.protocol} {notes}".strip()


class ToEndpoint(Route):
    def verdict(self, model: Model) -> Verdict:
        source, server = networks_of(model, self.source), networks_of(model, self.servers[0])
        if source is None or server is None or self.network not in server:
            return Verdict.UNDEFINED
        if (self.network in source) != (self.network in self.source.addresses):
            return Verdict.UNDEFINED
        ends = self.source.owner, self.servers[0].owner
        return verdict(
            self.network in source and admits(model, *ends, self.network, self.port, self.protocol)
        )

    def client_addresses(self) -> list[str] | None:
        return self.source.addresses.get(self.network)


class ToVirtualIp(Route):
    def verdict(self, model: Model) -> Verdict:
        service = model.services.get(self.service)
        if not service or service.dnsrr or self.network not in service.networks:
            return Verdict.UNDEFINED
        if self.network not in (networks_of(model, self.source) or ()):
            return Verdict.UNDEFINED
        if admits(model, self.source.owner, self.service, self.network, self.port, self.protocol):
            return Verdict.ALLOWED
        return Verdict.UNDEFINED if self.source.owner == self.service else Verdict.DENIED  # it reaches itself


@dataclass(frozen=True, eq=False, kw_only=True)
class ToOutside(Route):
    name: str = ""
    """The name that the source has resolved to the address, if any."""

    def verdict(self, model: Model) -> Verdict:
        return may_leave(model, self.source, self.address, self.port, self.protocol, self.name)


@dataclass(frozen=True, eq=False, kw_only=True)
class ToPort(Route):
    publisher: str
    options: Port | None

    def verdict(self, model: Model) -> Verdict:
        return self._departure(model) if (entry := self._entry(model)).passes else entry

    def passes_between(self, models: Sequence[Model]) -> bool:
        """Report whether it passes while the client's and the port's nodes are in any two of these states."""
        lagging = models if self.source.host != self.via else self._before_first_egress_rule(models)
        may_depart = any(self._departure(each).passes for each in lagging)
        return may_depart and any(self._entry(each).passes for each in models)

    def _before_first_egress_rule(self, models: Sequence[Model]) -> list[Model]:
        """Return the states that a task keeps until its worker has read the host's connections."""

        def has_policy(model: Model) -> bool:
            service = model.services.get(self.source.owner)
            return service is not None and service.egress_policy != "off"

        return [each for each, later in pairwise(models) if has_policy(later) and not has_policy(each)]

    def _entry(self, model: Model) -> Verdict:
        publisher, now = model.publisher(PortKey(self.port, self.protocol))
        if now is None or self.options is None:
            return Verdict.DENIED if now == self.options else Verdict.UNDEFINED
        if publisher != self.publisher or replace(now, source=self.options.source) != self.options:
            return Verdict.UNDEFINED
        return verdict(may_enter(model, publisher, now, self.source, self.via))

    def _departure(self, model: Model) -> Verdict:
        return may_leave(model, self.source, self.address, self.port, self.protocol)

    def target_port(self) -> int:
        return self.options.target

    def client_addresses(self) -> list[str] | None:
        is_remote = not self.source.owner and self.source.host != self.via
        keeps = self.options.host_mode or self.options.keeps_client
        return self.source.addresses[""] if is_remote and keeps else None


def all_routes(model: Model, placement: Placement) -> Iterator[Route]:
    for family in (_to_endpoints, _to_virtual_ips, _to_outside, _to_ports):
        for route in family(model, placement):
            yield route
            if route.protocol == "udp" and route.port % 2:
                yield replace(route, flow=Flow.LARGE)
            if route.protocol == "udp" and not isinstance(route, ToEndpoint):
                yield replace(route, flow=Flow.LASTING)


def _to_endpoints(model: Model, placement: Placement) -> Iterator[Route]:
    for source, server in product(placement.endpoints, repeat=2):
        for network, addresses in server.addresses.items() if source is not server else ():
            targets = _TARGETS if network in source.addresses else _TARGETS[:2]
            encrypted = model.networks[network].encrypted and network in source.addresses
            for address, (port, protocol) in product(addresses, targets):
                yield ToEndpoint(
                    source=source, address=address, port=port, protocol=protocol, servers=(server,),
                    network=network, encrypted=encrypted,
                )  # fmt: skip


def _to_virtual_ips(model: Model, placement: Placement) -> Iterator[Route]:
    for source, (name, service) in product(placement.endpoints, model.services.items()):
        for network in source.addresses.keys() & service.networks.keys() if not service.dnsrr else ():
            for address, (port, protocol) in product(placement.virtual_ips[name][network], _TARGETS):
                if ":" not in address or not model.setup.emulated:
                    yield ToVirtualIp(
                        source=source, address=address, port=port, protocol=protocol, network=network,
                        servers=placement.of(name), service=name, encrypted=model.networks[network].encrypted,
                    )  # fmt: skip


def _to_outside(_model: Model, placement: Placement) -> Iterator[Route]:
    for source, (port, protocol) in product(placement.endpoints, (*_TARGETS, (SWARM_PORT, "tcp"))):
        yield ToOutside(
            source=source,
            address=OUTSIDE_ADDRESS,
            port=port,
            protocol=protocol,
            servers=placement.hosts[:1],
            name=OUTSIDE_NAME,
        )


def _to_ports(model: Model, placement: Placement) -> Iterator[Route]:
    for key, host in product(PORT_KEYS, model.setup.workers):
        name, options = model.publisher(key)
        if name in model.containers and model.containers[name].host == host and host not in model.with_keys():
            continue  # the port answers, but the container is on no network, and so not in the placement
        in_mesh = options is not None and not options.host_mode
        holders = placement.of(name) if name and host in model.with_keys() else ()
        servers = tuple(each for each in holders if in_mesh or each.host == host)
        for source in (*placement.hosts, *(placement.endpoints if options else ())):
            yield ToPort(
                source=source, address=model.address(host), port=key.number, protocol=key.protocol,
                servers=servers, service=name if in_mesh else "", via=host, publisher=name, options=options,
                encrypted=in_mesh and model.ingress.encrypted,
            )  # fmt: skip


def _names(endpoints: tuple[Endpoint, ...]) -> str:
    return ", ".join(map(str, endpoints)) or "nobody"
