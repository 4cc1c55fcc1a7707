"""Firewall rules for published ports: DNAT from a port of the host to a sandbox's egress address.

The host can also reach its published ports at 127.0.0.1. That needs route_localnet on the egress bridge, so a
rule stops sandboxes from connecting to loopback addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from swarmnet.core.network.datapath.egress import EGRESS, LOOPBACK
from swarmnet.core.network.firewall.model import SRCNAT, Chain, Dnat, Not, Rule, RuleSet

_AFTER_OTHERS: Final = -80
"""The first DNAT rule wins. Most programs use the priority -100, firewalld -90."""


@dataclass(frozen=True, slots=True, order=True)
class PortForward:
    """A mapping from port `number` of the host to port `target` of a sandbox's egress `address`."""

    protocol: str
    number: int
    address: str
    target: int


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


def _translations(forwards: Iterable[PortForward]) -> Iterator[Rule]:
    for each in forwards:
        for chain in (Chain("prerouting", "nat", _AFTER_OTHERS), Chain("output", "nat", _AFTER_OTHERS)):
            yield Rule(
                chain,
                Dnat((each.address,), each.target),
                destination=Not("::1") if ":" in each.address else None,  # IPv6 has no route_localnet
                to_local=True,
                protocol=each.protocol,
                port=each.number,
            )
