"""Pure construction of each sandbox's view of the DNS zones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from swarmnet.core.ids import service_mark
from swarmnet.core.network.dns_names import (
    UNCONNECTED_ADDRESS,
    Address,
    View,
    Zone,
)
from swarmnet.core.network.extra_hosts import host_pairs
from swarmnet.core.text.cidr import ip_of
from swarmnet.worker.network.desired_state import access_of_sandbox
from swarmnet.worker.network.interface import AssignedNetwork, Sandbox


def build_view(
    sandbox: Sandbox, networks: Mapping[str, AssignedNetwork], zones: Mapping[str, Zone], gateway: str = ""
) -> View:
    """Return the names that a sandbox can resolve. Both mappings are keyed by network id."""
    access = access_of_sandbox(sandbox, networks)
    own = tuple(ip_of(address) for each in sandbox.endpoints[:1] for address in each.addresses)
    # The subnets of a lost network are unknown, so its DNS server would pass for an outside one.
    may_leak = bool(sandbox.dns_servers) and any(e.network_id not in networks for e in sandbox.endpoints)
    return View(
        sandbox.hostname,
        own or (UNCONNECTED_ADDRESS,),
        tuple(zones[id_] for id_ in access.networks),
        forwards=access.forwards_dns and not may_leak,
        resolvers=sandbox.dns_servers,
        hosts=_parse_hosts(sandbox.extra_hosts, gateway),
        search=sandbox.dns_search,
        name=sandbox.name.lower(),
        starting=sandbox.starting,
        mark=service_mark(sandbox.id),
        foreign=sandbox.foreign is not None,
        docker=sandbox.foreign is not None and sandbox.foreign.has_embedded_dns,
        links=dict(sandbox.links),
    )


def _parse_hosts(entries: Iterable[str], gateway: str) -> dict[str, tuple[Address, ...]]:
    """Return the addresses in NAME:ADDRESS entries by lower-case name."""
    hosts: dict[str, tuple[Address, ...]] = {}
    for name, address in host_pairs(map(str.lower, entries), gateway):
        hosts[name] = (*hosts.get(name, ()), ip_address(address))
    return hosts
