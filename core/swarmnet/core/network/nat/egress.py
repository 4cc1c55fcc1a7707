"""Firewall rules for egress: traffic between sandboxes and the outside, through the egress bridge.

Outgoing packets are masqueraded. Incoming packets must be replies, or addressed to a published port.
Sandboxes may not send to the plain VXLAN port: with the host's address they could reach any plain network.
Unless their address is in the open range (datapath/egress.py), they may not connect to link-local addresses,
cloud metadata services, the ports of managers and workers, or the cluster store. Replies to such addresses
and ports pass, because the client of a published port may use them.
"""

from collections.abc import Iterator, Sequence
from itertools import product
from typing import Final

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.desired import StoreServer
from swarmnet.core.network.datapath.egress import EGRESS, LOOPBACK, open_ranges
from swarmnet.core.network.datapath.gate import ADMITTED, MARK_MASK
from swarmnet.core.network.datapath.ports import DAEMON_PORTS, closed_vxlan_ports
from swarmnet.core.network.datapath.xfrm import DECRYPTED_MARK
from swarmnet.core.network.firewall.model import SRCNAT, Chain, Not, Rule, RuleSet, SetMark, version_of

METADATA: Final = (
    *("169.254.0.0/16", "100.100.100.200", "168.63.129.16", "192.0.0.192"),
    *("fd00:ec2::/32", "fd20:ce::254", "fd00:c1::a9fe:a9fe", "fd00:100::100:200", "fd00:42::42"),
    "fd00:a9fe:a9fe::1",
)
"""Cloud metadata services. IPv4: link-local, Alibaba, Azure, Oracle. IPv6: Amazon, Google, Oracle, Alibaba,
Scaleway, Akamai."""

EGRESS_TABLE: Final = "swarmnet-egress"
CONTAINER_TABLE: Final = "swarmnet-restricted"

_INPUT, _FORWARD = Chain("input"), Chain("forward")
_RESTRICTED: Final = Chain("", name="of_the_host")
_FINAL: Final = Chain("postrouting", "mangle", 1000)
"""Runs after other programs' chains, which may overwrite marks."""

_FROM_SANDBOX: Final = (
    Rule(_INPUT, "reject", in_link=EGRESS),
    Rule(_FORWARD, "reject", in_link=EGRESS, out_link=Not(EGRESS)),
)
_NO_INVALID: Final = Rule(_FORWARD, "drop", in_link=EGRESS, state="invalid")
"""NAT skips a packet that belongs to no connection, such as a late FIN: it would keep its private source."""
_NO_UNSOLICITED: Final = Rule(
    _FORWARD, "drop", out_link=EGRESS, state=Not(("established", "related", "dnat"))
)
NO_LOOPBACK: Final = Rule(
    _INPUT, "drop", in_link=EGRESS, destination=LOOPBACK, state=Not(("established", "related"))
)
"""Published ports need route_localnet, which would let sandboxes connect to the host's loopback addresses."""


def is_input_from_sandboxes(rule: Rule) -> bool:
    """Report whether isolation rules in nftables make this rule of another set redundant."""
    return rule.chain == _INPUT and rule.in_link == EGRESS


def isolation_rules(
    subnets: Sequence[str],
    vxlan_port: int = PLAIN_VXLAN_PORT,
    opened: Sequence[str] = (),
    *,
    store: Sequence[StoreServer],
) -> RuleSet:
    """Return the rules that filter egress traffic and mark admitted packets for the gate (datapath/gate.py).

    `subnets` are those of the egress bridge, IPv4 first. The addresses `opened` count as in the open range.
    """
    exempt, store = open_ranges(subnets), _behind(subnets, store)
    in_nftables = (
        Rule(_RESTRICTED, "return", direction="reply"),
        *(Rule(_RESTRICTED, "return", source=each) for each in (*exempt, *opened)),
        *_restrict(Rule(_RESTRICTED, "reject"), store),
        # Tunnel packets leave first, because comparing a link's name costs more than these matches.
        Rule(_INPUT, "accept", protocol="esp"),
        Rule(_INPUT, "accept", mark=DECRYPTED_MARK),
        Rule(_INPUT, "accept", in_link=Not(EGRESS)),
        *(
            Rule(_FINAL, "accept", nft=f"ip protocol 50 ip daddr != {e}")
            for e in subnets
            if version_of(e) == 4
        ),
        *_no_vxlan(vxlan_port),
        NO_LOOPBACK,
        _NO_INVALID,
        *(each._replace(action=_RESTRICTED) for each in _FROM_SANDBOX),
        _NO_UNSOLICITED,
    )
    # The mangle table cannot reject, and runs before the filter table, which can (see `egress_rules`). So a
    # forbidden request passes here and its reply is dropped.
    drop_reply = Rule(_FINAL, "drop", out_link=EGRESS, state="established", direction="reply")
    in_iptables = (
        *(each._replace(chain=Chain("forward", "mangle")) for each in (_NO_INVALID, _NO_UNSOLICITED)),
        *map(_reversed, _restrict_except([drop_reply], exempt, opened, store)),
    )
    rules = (
        *(each._replace(only="nftables") for each in in_nftables),
        *(each._replace(only="iptables") for each in in_iptables),
        Rule(_FINAL, SetMark(ADMITTED, MARK_MASK), out_link=EGRESS),
    )
    return RuleSet("swarmnet-isolation", rules, keep_table=True)


def egress_rules(
    subnets: Sequence[str],
    non_forwarding: Sequence[str] = (),
    vxlan_port: int = PLAIN_VXLAN_PORT,
    opened: Sequence[str] = (),
    *,
    store: Sequence[StoreServer],
) -> RuleSet:
    """Return the rules that masquerade egress traffic from `subnets`, IPv4 first.

    Egress turns on IP forwarding. The rules keep it off between the `non_forwarding` links, except for
    connections that the host itself translates, as kube-proxy does. Within one link, the host's own iptables
    rules decide first, so that a VPN server can relay between its peers.

    In iptables they also accept egress traffic, which a firewall such as docker's would otherwise drop by
    policy, and so must repeat the isolation rules. Other programs' explicit drops still apply.
    """
    requests = [each._replace(direction="original") for each in _FROM_SANDBOX]
    in_iptables = (
        *_no_vxlan(vxlan_port),
        *_restrict_except(requests, open_ranges(subnets), opened, _behind(subnets, store)),
        _NO_UNSOLICITED,
        Rule(_FORWARD, "accept", out_link=EGRESS),
    )
    rules = [each._replace(only="iptables") for each in in_iptables]
    if links := tuple(non_forwarding):
        drop = Rule(_FORWARD, "drop", in_link=links, out_link=links, state=Not("dnat"), only="nftables")
        rules.append(drop)
        for one, other in product(links, links):
            rules.append(drop._replace(in_link=one, out_link=other, last=one == other, only="iptables"))
    rules.append(Rule(_FORWARD, "accept", in_link=EGRESS, last=True, only="iptables"))
    nat = Chain("postrouting", "nat", SRCNAT)
    rules += (Rule(nat, "masquerade", source=each, out_link=Not(EGRESS)) for each in subnets)
    return RuleSet(EGRESS_TABLE, tuple(rules), keep_table=True)


def container_rules(subnets: Sequence[str], vxlan_port: int, store: Sequence[StoreServer]) -> RuleSet:
    """Return the restrictions for the inside of a container that leaves by a bridge with these `subnets`.

    DNS passes: Docker's resolver forwards from there, and some clouds serve DNS at the metadata address.
    """
    rules = (
        Rule(_RESTRICTED, "drop", protocol="udp", port=closed_vxlan_ports(vxlan_port)),
        Rule(_RESTRICTED, "return", direction="reply"),
        *(Rule(_RESTRICTED, "return", protocol=each, port=53) for each in ("tcp", "udp")),
        *_restrict(Rule(_RESTRICTED, "reject"), ()),
        *(
            Rule(_RESTRICTED, "reject", destination=to, protocol="tcp", port=port)
            for to, port in _behind(subnets, store)
        ),
        *(Rule(Chain("output"), _RESTRICTED, source=each, out_link=Not("lo")) for each in subnets),
    )
    return RuleSet(CONTAINER_TABLE, rules, keep_table=True)


def container_fallback_rules(
    subnets: Sequence[str], vxlan_port: int, store: Sequence[StoreServer]
) -> tuple[Rule, ...]:
    """Return `container_rules` for iptables' mangle table, or none if a subnet is not IPv4.

    They drop instead of rejecting, and also drop replies to the closed addresses and ports.
    """
    if any(version_of(each) != 4 for each in subnets):
        return ()
    ports = {"tcp": DAEMON_PORTS["tcp"], "udp": (*DAEMON_PORTS["udp"], *closed_vxlan_ports(vxlan_port))}
    drop = Rule(Chain("output", "mangle"), "drop")
    rules = (
        *(drop._replace(action="accept", protocol=each, port=53) for each in ports),
        *(drop._replace(destination=each) for each in METADATA if version_of(each) == 4),
        *(drop._replace(protocol=each, port=number) for each in ports for number in ports[each]),
        *(
            drop._replace(destination=to, protocol="tcp", port=port)
            for to, port in _behind(subnets, store)
            if version_of(to) == 4
        ),
    )
    return tuple(rule._replace(source=each) for each in subnets for rule in rules)


def _behind(subnets: Sequence[str], store: Sequence[StoreServer]) -> list[StoreServer]:
    """Replace the gateway by a bridge's `subnets`, in which a sandbox reaches nothing but the host."""
    return [
        StoreServer(each, port) for address, port in store for each in ([address] if address else subnets)
    ]


def _no_vxlan(vxlan_port: int) -> Iterator[Rule]:
    for chain in (_INPUT, _FORWARD):
        for port in closed_vxlan_ports(vxlan_port):
            yield Rule(chain, "drop", in_link=EGRESS, protocol="udp", port=port)


def _restrict_except(
    bases: Sequence[Rule], ranges: Sequence[str], opened: Sequence[str], store: Sequence[StoreServer]
) -> Iterator[Rule]:
    """Yield iptables' restrictions. A rule negates only one source, so single addresses need a chain."""
    if opened:
        chain = bases[0].chain._replace(hook="", name="closed")
        yield from (base._replace(action=chain) for base in bases)
        yield from (Rule(chain, "return", source=each) for each in opened)
        bases = [Rule(chain, bases[0].action)]
    yield from (rule for base in bases for each in ranges for rule in _restrict(base, store, each))


def _restrict(base: Rule, store: Sequence[StoreServer], open_range: str = "") -> Iterator[Rule]:
    """Yield a copy of `base` for each destination closed to tasks: link-local, metadata, daemons and `store`.

    With an `open_range`, the rules cover its IP version only and exempt the source addresses in it.
    """
    versions = (version_of(open_range),) if open_range else (4, 6)
    closed = base._replace(source=Not(open_range)) if open_range else base
    yield from (closed._replace(destination=each) for each in METADATA if version_of(each) in versions)
    if 6 in versions:  # only the host is on this link; neighbour discovery needs ICMPv6
        yield base._replace(destination="fe80::/10", protocol=Not("icmpv6"))
    yield from (closed._replace(protocol=protocol, port=ports) for protocol, ports in DAEMON_PORTS.items())
    for address, port in store:
        if version_of(address) in versions:  # before DNAT, because the store may run behind a published port
            yield closed._replace(protocol="tcp", original_destination=address, original_port=port)


def _reversed(rule: Rule) -> Rule:
    """Return the rule with its source and destination swapped, so that it matches the replies."""
    assert not isinstance(rule.port, int | range)
    return rule._replace(source=rule.destination, destination=rule.source, source_port=rule.port, port=None)
