"""Firewall rules in a sandbox: the DNS redirect, and load balancing for virtual IPs and the routing mesh."""

from collections.abc import Iterator, Mapping
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import INGRESS_LINK, Balancer, ReturnPath
from swarmnet.core.network.firewall.model import (
    DSTNAT,
    MANGLE,
    RAW,
    SRCNAT,
    Chain,
    Dnat,
    Rule,
    RuleSet,
    SetMark,
    version_of,
)
from swarmnet.core.network.firewall.nftables import FAMILY
from swarmnet.core.network.nat.backend_maps import BackendMap
from swarmnet.core.text.cidr import subnet_of

TABLE: Final = "swarmnet"
MARKER: Final = "mark-nat"
"""An empty chain that tells later workers that the sandbox uses NAT."""
PRIORITY_MARKER: Final = "via-priority"
"""An empty chain that tells later workers that the maps have the form for nftables 1.0.2."""
_UNMASQUERADED: Final = 1
"""The packet mark, within a mesh sandbox, of a connection that keeps its client's address."""
_TO_CLOSED_PORT: Final = Dnat((RESOLVER_ADDRESS,), 4)
"""Resets a connection from the nat table, which cannot reject. Port 4 is assigned to no protocol."""

_POSTROUTING: Final = Chain("postrouting", "nat", SRCNAT)
_OUTPUT: Final = Chain("output", "nat", DSTNAT)
_DNS: Final = Chain("output", "nat", DSTNAT + 1, "dns")
"""After Docker's redirect to its own resolver, which applies when that of dns_capture.py has expired."""
_PREROUTING: Final = Chain("prerouting", "nat", DSTNAT)
_REFUSED: Final = Chain("output", name="refused")

RETURN_MARKS: Final = RuleSet(
    "swarmnet-return",
    (
        Rule(Chain("prerouting", "mangle", MANGLE), "accept", mark=0),
        Rule(Chain("prerouting", "mangle", MANGLE), "save mark"),
        Rule(Chain("output", "mangle", MANGLE), "restore mark"),
    ),
    keep_table=True,
)
"""Rules that give each reply the mark of its request (datapath/return_path.py)."""
ZONE_TABLE: Final = "swarmnet-zones"


def zone_rules(path: ReturnPath) -> RuleSet:
    """Return the rules that track the kept clients of each mesh sandbox in a conntrack zone of their own.

    A client may use one source port towards two nodes. The kernel then sees two connections, and gives the
    second another port. Masqueraded connections are exempt: they cannot collide, and may predate these rules.
    """
    chain = Chain("prerouting", "raw", RAW)
    subnets = (*map(subnet_of, path.ingress.addresses), *path.ingress.routes)
    # ICMP is not exempt, because the mesh's errors about a kept connection belong to its zone.
    exempt = (Rule(chain, "accept", source=e, protocol=kind) for e in subnets for kind in ("tcp", "udp"))
    rules = Rule(chain, "accept", mark=0), *exempt, Rule(chain, "zone from mark")
    return RuleSet(ZONE_TABLE, rules, keep_table=True)


def map_rules(
    balancer: Balancer, capacities: Mapping[BackendMap, int], *, via_priority: bool = False
) -> RuleSet:
    """Return a sandbox's rules for nftables, which look the backends up in maps of these capacities."""
    rules, declarations = list(_common_rules(balancer)), [f"chain {MARKER} {{ }}"]
    if via_priority:
        declarations.append(f"chain {PRIORITY_MARKER} {{ }}")
    if balancer.ports:
        # Other nodes do not lower their MTU for a drained one, so its mesh asks for smaller segments.
        rules.insert(0, Rule(_POSTROUTING, "", nft="tcp flags syn tcp option maxseg size set rt mtu"))
    # While the worker restarts, a DNS client must time out and retry. After an ICMP error it would give up.
    rules.append(Rule(_REFUSED, "drop", source=RESOLVER_ADDRESS, nft="icmp type destination-unreachable"))
    for each, capacity in capacities.items():
        declarations += each.declarations(via_priority=via_priority)
        chain = _PREROUTING if each.of_ports else _OUTPUT
        translations = each.translations(capacity, via_priority=via_priority)
        rules += (Rule(chain, "", version=each.version, nft=text) for text in translations)
        if not each.of_ports:
            untranslated = f"{FAMILY[each.version]} daddr @{each.companion}"
            # An open connection ignores ICMP errors.
            rules.append(Rule(_REFUSED, "", nft=f"{untranslated} meta l4proto 6 reject with tcp reset"))
            rules.append(Rule(_REFUSED, "reject", nft=untranslated))
    return RuleSet(TABLE, tuple(rules), tuple(declarations), keep_table=True)


def list_rules(balancer: Balancer) -> Iterator[Rule]:
    """Yield a sandbox's IPv4 rules for iptables, which has no maps: one rule for each frontend."""
    yield from (each for each in _common_rules(balancer) if each.ip_version() != 6)
    for virtual in balancer.virtuals:
        if virtual.targets and version_of(virtual.address) == 4:
            yield Rule(_OUTPUT, Dnat(virtual.targets), destination=virtual.address)
        elif version_of(virtual.address) == 4:
            yield Rule(_OUTPUT, _TO_CLOSED_PORT, destination=virtual.address, protocol="tcp")
    for port in balancer.ports:
        if targets := port.of_version(4):
            yield Rule(_PREROUTING, Dnat(targets, port.target), protocol=port.protocol, port=port.number)


def _common_rules(balancer: Balancer) -> Iterator[Rule]:
    resolver = Dnat((RESOLVER_ADDRESS,), RESOLVER_PORT)
    yield from (
        Rule(_DNS, resolver, destination=RESOLVER_ADDRESS, protocol=each, port=53) for each in ("tcp", "udp")
    )
    if (path := balancer.return_path) is not None:
        # A UDP server on the wildcard address replies from its egress address, so requests must arrive there.
        ingress = {version_of(each): each.partition("/")[0] for each in path.ingress.addresses}
        numbers = sorted(number for protocol, number in path.ports if protocol == "udp")
        for subnet in (*map(subnet_of, path.ingress.addresses), *path.ingress.routes) if numbers else ():
            yield Rule(_PREROUTING, "accept", source=subnet)  # masqueraded, and so answered on-link
        for number in numbers:
            for egress in path.egress:
                if own := ingress.get(version_of(egress)):
                    yield Rule(_PREROUTING, Dnat((egress,)), destination=own, protocol="udp", port=number)
    if not balancer.ports:
        return  # every further chain costs time for each packet
    yield Rule(_PREROUTING, "accept", in_link=INGRESS_LINK, to_local=True)
    yield Rule(_PREROUTING, "drop", in_link=INGRESS_LINK)
    if kept := [each for each in balancer.ports if each.keep_client_address]:
        mark = SetMark(_UNMASQUERADED, _UNMASQUERADED)
        yield from (Rule(_PREROUTING, mark, protocol=each.protocol, port=each.number) for each in kept)
        yield Rule(_POSTROUTING, "accept", mark=_UNMASQUERADED)
    yield Rule(_POSTROUTING, "masquerade")
