"""Pure construction of DNS data: a zone for each network, and a view of the zones for each sandbox."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from swarmnet.core.ids import service_mark
from swarmnet.core.network.dns_names import (
    UNCONNECTED_ADDRESS,
    Address,
    EndpointGroup,
    View,
    Zone,
    select_backends,
)
from swarmnet.core.network.endpoints import Endpoint, with_ipv6
from swarmnet.core.text.cidr import ip_of
from swarmnet.worker.network.interface import AssignedNetwork, Sandbox


def build_zone(
    network: str,
    subnets: tuple[str, ...],
    groups: tuple[EndpointGroup, ...],
    confirmed: tuple[Endpoint, ...],
    unconfirmed: tuple[Endpoint, ...],
) -> Zone:
    """Build a network's DNS zone. `unconfirmed` endpoints are on nodes that have stopped responding."""
    zone, by_mark = Zone(network, subnets), {service_mark(each.id): each for each in groups}
    known, stale = defaultdict[str, list[Endpoint]](list), defaultdict[str, list[Endpoint]](list)
    for endpoints, table in ((confirmed, known), (unconfirmed, stale)):
        for each in endpoints:
            table[service_mark(each.id)].append(each)
    for mark in {**by_mark, **known, **stale}:
        zone.update(mark, by_mark.get(mark), tuple(known[mark]), tuple(stale[mark]))
    zone.targets = select_backends(with_ipv6(confirmed, subnets), with_ipv6(unconfirmed, subnets))
    return zone


def build_view(sandbox: Sandbox, networks: Mapping[str, AssignedNetwork], zones: Mapping[str, Zone]) -> View:
    """Return the names that a sandbox can resolve. Both mappings are keyed by network id.

    A sandbox whose networks are all internal forwards no queries, because they would leave the host. The
    ingress network contributes no names: its members have nothing in common but publishing a port.
    """
    ids = (each.network_id for each in sandbox.endpoints)
    joined = {id_: networks[id_].network for id_ in ids if id_ in networks}
    own = tuple(ip_of(address) for each in sandbox.endpoints[:1] for address in each.addresses)
    return View(
        sandbox.hostname,
        own or (UNCONNECTED_ADDRESS,),
        tuple(zones[id_] for id_, network in joined.items() if not network.ingress),
        forwards=not joined or not all(each.internal for each in joined.values()),
        resolvers=sandbox.dns_servers,
        hosts=_parse_hosts(sandbox.extra_hosts),
        search=sandbox.dns_search,
        name=sandbox.name.lower(),
        starting=sandbox.starting,
        mark=service_mark(sandbox.id),
    )


def _parse_hosts(entries: Iterable[str]) -> dict[str, tuple[Address, ...]]:
    """Return the addresses in NAME:ADDRESS entries by lower-case name."""
    hosts: dict[str, tuple[Address, ...]] = {}
    for name, _, address in (each.lower().partition(":") for each in entries):
        hosts[name] = (*hosts.get(name, ()), ip_address(address))
    return hosts
