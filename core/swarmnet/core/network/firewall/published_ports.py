"""Firewall rules for published ports: DNAT from a port of the host to a sandbox's egress address.

The host can also reach its published ports at 127.0.0.1. That needs route_localnet on the egress bridge, so a
rule stops sandboxes from connecting to loopback addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from swarmnet.core.network.datapath.egress import EGRESS, LOOPBACK
from swarmnet.core.network.datapath.gate import MARK_MASK
from swarmnet.core.network.datapath.ports import host_subnet
from swarmnet.core.network.firewall.model import (
    MANGLE,
    SRCNAT,
    Chain,
    Dnat,
    Not,
    Rule,
    RuleSet,
    SetMark,
    version_of,
)

_AFTER_OTHERS: Final = -80
"""The first DNAT rule wins. Most programs use the priority -100, firewalld -90."""


@dataclass(frozen=True, slots=True, order=True)
class PortForward:
    """A mapping from port `number` of the host to port `target` of a sandbox's egress `address`."""

    protocol: str
    number: int
    address: str
    target: int
    host_ip: str = ""
    """The address or subnet that limits the host's addresses; empty means all."""


def port_rules(
    forwards: Sequence[PortForward], subnets: Sequence[str], before: Sequence[PortForward] = ()
) -> RuleSet:
    """Return the rules that publish `forwards`, for the egress `subnets`.

    `before` lists the ports that may already be published, by untagged rules of release 0.1.0.
    """
    # Connections from the host and from its sandboxes are masqueraded so that replies return to the host.
    nat = Chain("postrouting", "nat", SRCNAT)
    rules = (
        Rule(
            Chain("input"),
            "drop",
            in_link=EGRESS,
            destination=LOOPBACK,
            state=Not(("established", "related")),
        ),
        *_translations(forwards),
        *(Rule(nat, "masquerade", source=each, out_link=EGRESS) for each in (LOOPBACK, *subnets)),
    )
    return RuleSet("swarmnet-ports", rules, keep_table=True, replaces=tuple(_translations(before)))


def with_reply_marks(rule_set: RuleSet, marks: Mapping[str, int]) -> RuleSet:
    """Add rules that mark published ports' replies for routing, by the host address that the client asked.

    They share the prerouting chain of `rule_set`, because tunnel packets would pass any further chain.
    """
    reply = Rule(Chain("prerouting", "mangle", MANGLE), "", in_link=EGRESS, direction="reply")
    added = (
        reply._replace(action=SetMark(mark, MARK_MASK), original_destination=ip) for ip, mark in marks.items()
    )
    return replace(rule_set, rules=(*rule_set.rules, *added))


def _translations(forwards: Iterable[PortForward]) -> Iterator[Rule]:
    for each in forwards:
        chains = [Chain("prerouting", "nat", _AFTER_OTHERS), Chain("output", "nat", _AFTER_OTHERS)]
        # IPv6 has no route_localnet.
        destination: str | Not | None = Not("::1") if ":" in each.address else None
        if each.host_ip:
            subnet = host_subnet(each.host_ip)
            if subnet.version != version_of(each.address) or (subnet.version == 6 and subnet.is_loopback):
                continue
            if subnet.prefixlen:
                destination = str(subnet)
            if subnet.is_loopback:
                del chains[0]  # a neighbour could send packets to a loopback address
        for chain in chains:
            yield Rule(
                chain,
                Dnat((each.address,), each.target),
                destination=destination,
                to_local=True,
                protocol=each.protocol,
                port=each.number,
            )
