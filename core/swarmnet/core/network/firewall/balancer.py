"""Firewall rules in a sandbox: the DNS redirect, and load balancing for virtual IPs and the routing mesh."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import INGRESS_LINK, Balancer
from swarmnet.core.network.firewall.model import DSTNAT, SRCNAT, Chain, Dnat, Rule, RuleSet

_OUTPUT: Final = Chain("output", "nat", DSTNAT)
_PREROUTING: Final = Chain("prerouting", "nat", DSTNAT)
_REFUSED: Final = Chain("output", name="refused")
_BEFORE_DNAT: Final = Chain("output", "nat", DSTNAT - 1)

UDP_COUNTER_NAME: Final = "begun"
UDP_COUNTER: Final = RuleSet(
    "swarmnet-counts",
    (
        Rule(_BEFORE_DNAT, "accept", destination=RESOLVER_ADDRESS),
        Rule(_BEFORE_DNAT, "", protocol="udp", nft=f"counter name {UDP_COUNTER_NAME}"),
    ),
    declarations=(f"counter {UDP_COUNTER_NAME} {{ }}",),
    keep_table=True,
)
"""Rules that count the UDP flows that a sandbox opens, except DNS queries."""


def balancer_rules(balancer: Balancer) -> RuleSet:
    """Return the firewall rules that implement a sandbox's load balancer and its DNS redirect."""
    return RuleSet("swarmnet", tuple(_rules(balancer)), keep_table=True)


def _rules(balancer: Balancer) -> Iterator[Rule]:
    resolver = Dnat((RESOLVER_ADDRESS,), RESOLVER_PORT)
    yield from (
        Rule(_OUTPUT, resolver, destination=RESOLVER_ADDRESS, protocol=each) for each in ("tcp", "udp")
    )
    # While the worker restarts, a DNS client must time out and retry. After an ICMP error it would give up.
    yield Rule(_REFUSED, "drop", "nftables", source=RESOLVER_ADDRESS, nft="icmp type destination-unreachable")
    for virtual in balancer.virtuals:
        if virtual.targets:
            yield Rule(_OUTPUT, Dnat(virtual.targets), destination=virtual.address)
        else:
            yield Rule(_REFUSED, "reject", "nftables", destination=virtual.address)
    if not balancer.ports:
        return  # every further chain costs time for each packet
    yield Rule(_PREROUTING, "accept", in_link=INGRESS_LINK, to_local=True)
    yield Rule(_PREROUTING, "drop", in_link=INGRESS_LINK)
    for port in balancer.ports:
        for targets in filter(None, map(port.of_version, (4, 6))):
            yield Rule(_PREROUTING, Dnat(targets, port.target), protocol=port.protocol, port=port.number)
    yield Rule(Chain("postrouting", "nat", SRCNAT), "masquerade")
