"""Pure construction of DNS data: a zone for each network, and a view of the zones for each sandbox."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from swarmnet.core.network.dns_names import Address, EndpointGroup, View, Zone, make_zone, select_backends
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
    known, stale = (tuple(with_ipv6(each, subnets)) for each in (confirmed, unconfirmed))
    return make_zone(network, subnets, groups, (*known, *stale), select_backends(known, stale))


def build_view(sandbox: Sandbox, networks: Mapping[str, AssignedNetwork], zones: Mapping[str, Zone]) -> View:
    """Return the names that a sandbox can resolve. Both mappings are keyed by network id.

    A sandbox whose networks are all internal forwards no queries, because they would leave the host. The
    ingress network contributes no names: its members have nothing in common but publishing a port.
    """
    ids = (each.network_id for each in sandbox.endpoints)
    joined = {id_: networks[id_].network for id_ in ids if id_ in networks}
    visible = (zones[id_] for id_, network in joined.items() if not network.ingress)
    return View(
        sandbox.hostname,
        tuple(ip_of(address) for each in sandbox.endpoints for address in each.addresses),
        (*_extra_hosts_zone(sandbox.extra_hosts), *visible),
        forwards=not joined or not all(each.internal for each in joined.values()),
        resolvers=sandbox.dns_servers,
    )


def _extra_hosts_zone(hosts: Iterable[str]) -> Iterable[Zone]:
    """Yield one zone with the NAME:ADDRESS entries, or nothing if there are none."""
    names: defaultdict[str, tuple[Address, ...]] = defaultdict(tuple)
    for name, _, address in (each.partition(":") for each in hosts):
        names[name.lower()] += (ip_address(address),)
    if names:
        yield Zone("", (), names, {ip: name for name, ips in names.items() for ip in ips})
