"""Published ports as rules of the host's firewall: what comes to one goes to a task, over its way out.

The host itself reaches them as others do, at 127.0.0.1, too: its kernel lets loopback addresses pass at the
bridge of the way out, and a rule keeps tasks from using them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from swarmnet.core.network.datapath.egress import EGRESS, LOOPBACK
from swarmnet.worker.network.firewall.firewall import Rules

_BEHIND_OTHERS: Final = -80
"""Others lead connections elsewhere at -100, firewalld at -90. The first one counts."""


@dataclass(frozen=True, slots=True, order=True)
class Forward:
    """What comes to port `number` of the host goes to `target` of a task's address at the way out."""

    protocol: str
    number: int
    address: str
    target: int


def port_rules(forwards: Iterable[Forward], subnets: Sequence[str], before: Iterable[Forward] = ()) -> Rules:
    """Tasks' and the host's own connections come from the bridge: the answers have to come back to it.

    `before`: what may be published already, by a release whose rules had no mark.
    """
    forwards = tuple(forwards)
    near = [LOOPBACK, *(each for each in subnets if ":" not in each)]
    near_v6 = [each for each in subnets if ":" in each]
    translated = "".join(f"    {_translation(each)}\n" for each in forwards)
    answered = "".join(
        f'    oifname "{EGRESS}" {family} saddr {{ {", ".join(sources)} }} masquerade\n'
        for family, sources in (("ip", near), ("ip6", near_v6))
        if sources
    )
    nftables = f"""\
  chain input {{
    type filter hook input priority filter; policy accept;
    iifname "{EGRESS}" ip daddr {LOOPBACK} ct state != {{ established, related }} drop
  }}
  chain prerouting {{
    type nat hook prerouting priority {_BEHIND_OTHERS}; policy accept;
{translated}  }}
  chain output {{
    type nat hook output priority {_BEHIND_OTHERS}; policy accept;
{translated}  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
{answered}  }}
"""
    guard = f"INPUT -d {LOOPBACK} -i {EGRESS} -m conntrack ! --ctstate RELATED,ESTABLISHED -j DROP"
    ipv4, ipv6 = ([each for each in forwards if (":" in each.address) == v6] for v6 in (False, True))
    return Rules(
        "swarmnet-ports",
        nftables,
        {"filter": (guard,), "nat": _iptables(ipv4, near)},
        {"nat": _iptables(ipv6, near_v6)},
        former=_iptables(tuple(before), ()),
        lasting=True,
    )


def _translation(each: Forward) -> str:
    ports = f"fib daddr type local {each.protocol} dport {each.number}"
    if ":" in each.address:
        return f"ip6 daddr != ::1 {ports} dnat ip6 to {_end(each)}"
    return f"meta nfproto ipv4 {ports} dnat ip to {_end(each)}"


def _iptables(forwards: Sequence[Forward], near: Sequence[str]) -> Sequence[str]:
    translated = [
        f"{'! -d ::1/128 ' if ':' in forward.address else ''}-p {forward.protocol}"
        " -m addrtype --dst-type LOCAL"
        f" -m {forward.protocol} --dport {forward.number} -j DNAT --to-destination {_end(forward)}"
        for forward in forwards
    ]
    return (
        *(f"PREROUTING {each}" for each in translated),
        *(f"OUTPUT {each}" for each in translated),
        *(f"POSTROUTING -s {each} -o {EGRESS} -j MASQUERADE" for each in near),
    )


def _end(of: Forward) -> str:
    return f"[{of.address}]:{of.target}" if ":" in of.address else f"{of.address}:{of.target}"
