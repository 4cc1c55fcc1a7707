"""What the firewall does for tasks' way out: their packets leave with the host's address, and what comes in
for them is an answer, or was sent to a port that they publish.

For tasks the host has to forward. It still does not between `quiet` links, where it did not before, but for
what the host itself has turned that way: so kube-proxy leads a port to a pod of another node. What others
drop stays dropped: docker's rules keep tasks from its containers, too.

A host's VXLAN port takes plain networks' packets from whoever has an address of the underlay. Tasks do not
get one for that: they would reach into networks that they are not on.

What only the host is meant to speak to is refused, but for tasks in the open part of the subnets
(core/network/datapath/egress.py): link-local addresses, where a cloud tells a machine its credentials, and
the ports
of managers and workers. A client of a published port may have such an address or port, too: answers pass.

There are two rule sets. `isolation_rules` keeps traffic from and to tasks within these limits, and marks what
it admits for the bridge's gate (core/network/datapath/gate.py). `egress_rules` masquerades and stops
transit; in
iptables it also accepts tasks' traffic, and rejects what the isolation rules can only drop.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from socket import IPPROTO_ICMPV6
from typing import Final

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.egress import EGRESS, open_parts
from swarmnet.core.network.datapath.gate import ADMITTED, MARK_MASK
from swarmnet.core.network.datapath.ports import DAEMONS
from swarmnet.worker.network.firewall.firewall import Rules

_MACHINES_OWN: Final = {
    4: ("169.254.0.0/16", "100.100.100.200", "168.63.129.16", "192.0.0.192"),
    6: (
        *("fd00:ec2::/32", "fd20:ce::254", "fd00:c1::a9fe:a9fe"),
        *("fd00:100::100:200", "fd00:42::42", "fd00:a9fe:a9fe::1"),
    ),
}
"""Besides the link-local ones, those at which clouds tell a machine about itself: Alibaba, Azure and Oracle;
and by IPv6 Amazon, Google, Oracle, Alibaba, Scaleway and Akamai."""
_LINK_LOCAL_V6: Final = "fe80::/10"
"""Leads to this host alone; by ICMP the neighbours find each other."""
_LAST: Final = 1000
"""A hook priority behind other programs' chains, which may overwrite marks."""
_UNSOLICITED: Final = f"FORWARD -o {EGRESS} -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP"


def egress_rules(subnets: Sequence[str], quiet: Sequence[str] = ()) -> Rules:
    """The firewall's rules for the subnets of the bridge, IPv4 first."""
    names = ", ".join(f'"{each}"' for each in quiet)
    between = f"    iifname {{ {names} }} oifname {{ {names} }}"
    transit = f"{between} ct status dnat accept\n{between} drop\n" if quiet else ""
    masquerade = "".join(
        f'    {"ip6" if ":" in subnet else "ip"} saddr {subnet} oifname != "{EGRESS}" masquerade\n'
        for subnet in subnets
    )
    nftables = f"""\
  chain forward {{
    type filter hook forward priority filter; policy accept;
{transit}  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
{masquerade}  }}
"""
    of_version = [[each for each in subnets if (":" in each) == ipv6] for ipv6 in (False, True)]
    parts = open_parts(subnets)
    ipv4, ipv6 = (_iptables(each, quiet, parts) for each in of_version)
    return Rules(
        "swarmnet-egress",
        nftables,
        ipv4,
        ipv6,
        last=(f"FORWARD -i {EGRESS} -j ACCEPT",),
        former=[f"{start} -m comment --comment {EGRESS} -j DROP" for start in _between(quiet)],
        lasting=True,
    )


def isolation_rules(subnets: Sequence[str]) -> Rules:
    """Return the rules that filter and mark egress traffic, for the subnets of the bridge, IPv4 first."""
    vxlan = f'iifname "{EGRESS}" udp dport {PLAIN_VXLAN_PORT} drop'
    nftables = f"""\
  chain of_the_host {{
{_of_the_host(subnets)}  }}
  chain input {{
    type filter hook input priority filter; policy accept;
    {vxlan}
    iifname "{EGRESS}" jump of_the_host
  }}
  chain forward {{
    type filter hook forward priority filter; policy accept;
    {vxlan}
    iifname "{EGRESS}" oifname != "{EGRESS}" jump of_the_host
    oifname "{EGRESS}" ct status dnat accept
    oifname "{EGRESS}" ct state != {{ established, related }} drop
  }}
  chain postrouting {{
    type filter hook postrouting priority {_LAST}; policy accept;
    oifname "{EGRESS}" meta mark set {ADMITTED:#x}
  }}
"""
    tables = {":" in part: {"mangle": tuple(_isolation(part))} for part in open_parts(subnets)}
    return Rules("swarmnet-isolation", nftables, tables[False], tables.get(True, {}), lasting=True)


def _isolation(part: str) -> Iterator[str]:
    """Yield the isolation rules for the mangle table. `part` is the open part of one subnet.

    This table cannot reject, and comes before the one that can. So it lets a forbidden request pass, and
    drops the answer.
    """
    ipv6 = ":" in part
    answer = "-m conntrack --ctstate ESTABLISHED --ctdir REPLY"
    yield _UNSOLICITED
    for address in _metadata_subnets(ipv6=ipv6):
        yield f"POSTROUTING -s {address} ! -d {part} -o {EGRESS} {answer} -j DROP"
    if ipv6:
        yield f"POSTROUTING -s {_LINK_LOCAL_V6} -o {EGRESS} ! -p ipv6-icmp {answer} -j DROP"
    for protocol, ports in DAEMONS.items():
        numbers = f"-m multiport --sports {','.join(map(str, ports))}"
        yield f"POSTROUTING ! -d {part} -o {EGRESS} -p {protocol} {numbers} {answer} -j DROP"
    yield f"POSTROUTING -o {EGRESS} -j MARK --set-xmark {ADMITTED:#x}/{MARK_MASK:#x}"


def _of_the_host(subnets: Sequence[str]) -> str:
    """Rules for what tasks send to the host or through it."""
    rules = ["ct direction reply return"]
    rules += [f"{_family(each)} saddr {each} return" for each in open_parts(subnets)]
    rules += [f"{_family(each)} daddr {each} reject" for found in _MACHINES_OWN.values() for each in found]
    rules.append(f"ip6 daddr {_LINK_LOCAL_V6} meta l4proto != {IPPROTO_ICMPV6:d} reject")
    for protocol, ports in DAEMONS.items():
        numbers = ", ".join(map(str, ports))
        rules.append(f"{protocol} dport {{ {numbers} }} reject")
    return "".join(f"    {each}\n" for each in rules)


def _family(address: str) -> str:
    return "ip6" if ":" in address else "ip"


def _iptables(
    subnets: Sequence[str], quiet: Sequence[str], parts: Sequence[str]
) -> Mapping[str, Sequence[str]]:
    """ACCEPT for where others drop what they do not know, as docker does."""
    if not subnets:
        return {}
    vxlan = f"-i {EGRESS} -p udp -m udp --dport {PLAIN_VXLAN_PORT} -j DROP"
    ipv6 = ":" in subnets[0]
    (part,) = (each for each in parts if (":" in each) == ipv6)
    return {
        "filter": (
            f"INPUT {vxlan}",
            f"FORWARD {vxlan}",
            *_refused("INPUT", f"-i {EGRESS}", part, ipv6=ipv6),
            *_refused("FORWARD", f"-i {EGRESS} ! -o {EGRESS}", part, ipv6=ipv6),
            _UNSOLICITED,
            f"FORWARD -o {EGRESS} -j ACCEPT",
            *(f"{start} -m conntrack ! --ctstate DNAT -j DROP" for start in _between(quiet)),
        ),
        "nat": tuple(f"POSTROUTING -s {each} ! -o {EGRESS} -j MASQUERADE" for each in subnets),
    }


def _refused(chain: str, links: str, part: str, *, ipv6: bool) -> Iterator[str]:
    """The rules of `_of_the_host`, for iptables."""
    begun = "-m conntrack --ctdir ORIGINAL"
    refuse = f"-j REJECT --reject-with {'icmp6' if ipv6 else 'icmp'}-port-unreachable"
    for address in _metadata_subnets(ipv6=ipv6):
        yield f"{chain} ! -s {part} -d {address} {links} {begun} {refuse}"
    if ipv6:
        yield f"{chain} -d {_LINK_LOCAL_V6} {links} ! -p ipv6-icmp {begun} {refuse}"
    for protocol, ports in DAEMONS.items():
        numbers = f"-m multiport --dports {','.join(map(str, ports))}"
        yield f"{chain} ! -s {part} {links} -p {protocol} {begun} {numbers} {refuse}"


def _metadata_subnets(*, ipv6: bool) -> Iterator[str]:
    for each in _MACHINES_OWN[6 if ipv6 else 4]:
        yield each if "/" in each else f"{each}/{128 if ipv6 else 32}"


def _between(quiet: Sequence[str]) -> list[str]:
    return [f"FORWARD -i {one} -o {other}" for one, other in product(quiet, quiet)]
