"""Firewall rules that limit each sandbox to a quarter of a kernel table that the whole host shares.

A published port may take three quarters of the conntrack table. Only the sandboxes' conntrack quota can
be expressed in iptables.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.ebpf import FROM_PACKET_SOCKET, FROM_RAW_SOCKET
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.firewall.conntrack_table import PORT_QUOTA
from swarmnet.core.network.firewall.model import (
    DSTNAT,
    MANGLE,
    SAMPLE_RATE,
    SRCNAT,
    Chain,
    Not,
    Rule,
    RuleSet,
    version_of,
)
from swarmnet.core.network.firewall.nftables import FAMILY, counting_sets, dynamic_set, over_flows
from swarmnet.core.text.cidr import subnet_of


class Quota(NamedTuple):
    """A quota's name in metrics and conditions, and the rule set whose counters count its drops."""

    name: str
    rule_set: str


CONNTRACK: Final = Quota("conntrack", "swarmnet-flows")
NAT_PORTS: Final = Quota("nat-ports", "swarmnet-port-shares")
FRAGMENTS: Final = Quota("fragments", "swarmnet-fragments")
NEIGHBOURS: Final = Quota("neighbours", "swarmnet-neighbours")
TIMEOUT_TABLE: Final = "swarmnet-silence"
PUBLISHED_PORTS: Final = Quota(PORT_QUOTA, TIMEOUT_TABLE)
QUOTAS: Final = (CONNTRACK, NAT_PORTS, FRAGMENTS, NEIGHBOURS, PUBLISHED_PORTS)

SHARES: Final = 4
UDP_IDLE_H: Final = 2
"""The conntrack timeout of idle UDP flows in hours. Many programs send again after one hour."""
TIME_WAIT_S: Final = 65
"""How long a finished TCP connection keeps its NAT source port. The kernel's 120 s would halve the rate.

A Linux server refuses the port to another client for 60 s, which its timers round up by as much as 4 s.
NAT must also keep a client's own port where it can. When a client reuses a port, the kernel frees the earlier
connection's NAT port at once, so random ports would keep meeting the server's TIME_WAIT.
"""

_PREROUTING: Final = Chain("prerouting", "mangle", MANGLE)
_UDP_TIMEOUT: Final = (
    f"ct timeout silent {{ protocol udp; policy = {{ unreplied : {UDP_IDLE_H * 3600}, "
    f"replied : {UDP_IDLE_H * 3600} }}; }}"
)
_BRIEF_TIMEOUT: Final = "ct timeout brief { protocol udp; policy = { unreplied : 5, replied : 5 }; }"
"""As long as resolvers wait. It covers streams too: a reused source port makes two requests look like one."""
_PORTS: Final = 65536 - 1024
_BEFORE_DNAT: Final = Chain("prerouting", "nat", DSTNAT - 1)
_AFTER_ROUTING: Final = Chain("postrouting", "nat", SRCNAT - 1)
"""A NAT chain sees only the first packet of each flow."""
_PUBLISHED: Final = Chain("", name="published")
_HURRIED_TCP: Final = {
    "syn_sent": 3,
    "syn_recv": 5,
    "fin_wait": 120,
    "last_ack": 30,
    "time_wait": 2,
    "close": 2,
}
"""The timeouts of a crowded port's connections: short until they are open and once they have finished."""
_HURRIED_UDP: Final = {"unreplied": 5, "replied": 120}
"""The kernel counts a flow as replied only if it lasts for more than 2 s."""


def conntrack_quota(subnets: Sequence[str], table_size: int) -> RuleSet:
    """Return the rules that limit the egress flows of each sandbox, for a conntrack table of that size.

    In nftables they are in a NAT chain, which only the first packet of a flow enters.
    """
    rules = []
    for subnet in subnets:
        version = version_of(subnet)
        new = Rule(_PREROUTING, "drop", version=version, in_link=EGRESS, state="new")
        # The port filter checks only the last 32 bits of an IPv6 source. By varying the other bits, a sandbox
        # could get any number of quotas.
        valid = subnet if version == 4 else f"{subnet.partition('/')[0]}/96"
        rules += [
            new._replace(source=Not(valid)),
            new._replace(action="counter drop", over_flows=table_size // SHARES),
        ]
    first = Chain("prerouting", "nat", MANGLE - 1, "first")
    in_nftables = (each._replace(chain=first, only="nftables") for each in rules)
    return RuleSet(CONNTRACK.rule_set, (*in_nftables, *(each._replace(only="iptables") for each in rules)))


def nat_port_quota(ports: int = _PORTS, privileged_ports: int = 1024 - 600) -> RuleSet:
    """Return the rules that limit a sandbox's share of the NAT source ports towards each destination.

    The conntrack table is often larger than the number of `ports`, so its quota is not enough. Flows from
    ports below 1024, as NFS uses, are translated to the few `privileged_ports` and counted without sampling.
    """
    chain = Chain("prerouting", "nat", MANGLE)  # only a flow's first packet enters a NAT chain
    rules = [Rule(chain, "accept", in_link=Not(EGRESS))]
    sets: list[str] = []
    for version, ip in FAMILY.items():
        key_type = f"ipv{version}_addr . ipv{version}_addr . inet_proto . inet_service"
        sets += [
            *counting_sets(version, key_type),
            dynamic_set(f"reserved{version}", key_type, timeout=False),
        ]
        flow = f"{ip} saddr . {ip} daddr . meta l4proto . th"
        count = f"add @reserved{version} {{ {flow} dport ct count over {privileged_ports // SHARES} }}"
        matches = [f"meta l4proto {{ 6, 17 }} th sport < 1024 {count}"]
        for protocols, service in (("6, 17", "dport"), ("1, 58", "sport")):  # ICMP has its type at sport
            over = over_flows(version, f"{flow} {service}", ports // SHARES)
            matches += (f"meta l4proto {{ {protocols} }} {each}" for each in over)
        rules += (Rule(chain, "counter drop", nft=each) for each in matches)
    return RuleSet(NAT_PORTS.rule_set, tuple(rules), tuple(sets))


class Reassembly(NamedTuple):
    """The kernel's memory limit and timeout for incomplete fragmented packets of one IP version."""

    memory_bytes: int
    timeout_s: int


def fragment_quota(limits: Mapping[int, Reassembly], *, on_bridge: bool = True) -> RuleSet:
    """Return the rules that limit a sandbox's share of the memory for IP reassembly. `limits`: by IP version.

    Only a sandbox that writes its own headers can send fragments that are never completed, and its port
    filter marks such packets (datapath/ebpf.py). Fragments from packet sockets are dropped, because their
    frames can be padded to any size. Fragments from raw sockets, as ping uses, are rate-limited.

    Tunnel packets do not pass rules that are `on_bridge`.
    """
    # Both hooks come before reassembly.
    chain = Chain("ingress", link=EGRESS) if on_bridge else Chain("prerouting", "mangle", -450)
    # Testing the mark first spares most packets the comparison of a link's name.
    unmarked = f"meta mark != {FROM_PACKET_SOCKET} meta mark != {FROM_RAW_SOCKET}"
    rules, sets = [Rule(chain, "accept", nft=unmarked), Rule(chain, "accept", in_link=Not(EGRESS))], []
    for version, source, fragment in (
        (4, "ip saddr", "ip frag-off & 0x3fff != 0"),
        (6, "ip6 saddr & ::ffff:ffff", "exthdr frag exists"),  # the port filter checks only these bits
    ):
        # The kernel charges a fragment at most 1024 bytes plus twice its length. Each of the two gets half of
        # the share: a quarter as a burst, and a quarter until the first fragments time out.
        quarter, timeout_s = limits[version].memory_bytes // SHARES // 4, max(limits[version].timeout_s, 1)
        count, length = max(quarter // 1024, 1), max(quarter // 2, 1)
        rules.append(Rule(chain, "counter drop", nft=f"meta mark {FROM_PACKET_SOCKET} {fragment}"))
        for name, rate in (
            (f"counted{version}", f"{max(count * 60 // timeout_s, 1)}/minute burst {count} packets"),
            (f"weighed{version}", f"{max(length // timeout_s, 1)} bytes/second burst {length} bytes"),
        ):
            sets.append(dynamic_set(name, f"ipv{version}_addr"))
            over = f"update @{name} {{ {source} timeout {timeout_s}s limit rate over {rate} }}"
            rules.append(Rule(chain, "counter drop", nft=f"meta mark {FROM_RAW_SOCKET} {fragment} {over}"))
    rules.append(
        Rule(chain, "", nft=f"meta mark {{ {FROM_PACKET_SOCKET}, {FROM_RAW_SOCKET} }} meta mark set 0")
    )
    return RuleSet(FRAGMENTS.rule_set, tuple(rules), tuple(sets))


def neighbour_quota(subnets: Sequence[str], table_sizes: Mapping[int, int]) -> RuleSet | None:
    """Return the rules that limit a sandbox's neighbour entries, or None if its subnets are small enough.

    `subnets` are the on-link ones and `table_sizes` is by IP version. Each destination takes an entry, even
    if it does not exist: the kernel resolves it for 3 s and keeps the result for at least 5 s.
    """
    rules, sets = [], []
    for version, bits in ((4, 32), (6, 128)):
        own = [each for each in subnets if version_of(each) == version]
        limit = table_sizes[version] // SHARES
        if sum(1 << (bits - int(each.rpartition("/")[2])) for each in own) > limit:
            name, chain = f"asked{version}", Chain("postrouting", name=f"postrouting{version}")
            sets.append(
                f"set {name} {{ type ipv{version}_addr; size {limit}; flags dynamic,timeout; timeout 10s; }}"
            )
            drop = Rule(chain, "counter drop", destination=tuple(sorted(set(map(subnet_of, own)))))
            rules += [
                drop._replace(action="accept", nft=f"update @{name} {{ {FAMILY[version]} daddr }}"),
                drop,
            ]
    return RuleSet(NEIGHBOURS.rule_set, tuple(rules), tuple(sets)) if rules else None


def host_timeouts(table_size: int, tcp: Mapping[str, int], *, can_count: bool = True) -> RuleSet:
    """Return the rules that set the conntrack timeouts of flows from and to sandboxes.

    `tcp` has the host's timeouts by state. A half-closed connection gets that of an established one, and a
    UDP flow gets `UDP_IDLE_H`.

    With the kernel's defaults (30 s unanswered, else 120 s), NAT loses late replies and moves idle clients to
    another backend. Long timeouts may fill a quarter of the table, and a quarter of that for one destination
    port, because DNS opens a flow for each query. Further flows keep the defaults.

    Finished flows must not fill a sandbox's quotas. Once its UDP flows take a quarter of one, new flows keep
    the defaults, and from a half they get a brief timeout. That needs a kernel that `can_count` flows, and so
    do the limits of published ports.
    """
    flows = table_size // SHARES
    per_port = f"add @ports {{ ct original proto-dst timeout {UDP_IDLE_H}h {_rate(flows // SHARES)} }}"
    extend = f'{per_port} {_rate(flows)} ct timeout set "silent"'
    levels = (
        [*_levels("half", 2, flows, 'ct timeout set "brief"'), *_levels("quarter", 4, flows)]
        if can_count
        else []
    )
    # A timeout object copies the host's other values when it is created, and cannot change afterwards.
    name = f"tcp{crc32(repr(sorted(tcp.items())).encode()):08x}"
    lasting = {"close_wait": tcp["established"], "time_wait": tcp["time_wait"]}
    rules = (
        Rule(_BEFORE_DNAT, "accept", in_link=Not(EGRESS)),
        Rule(_BEFORE_DNAT, "", protocol="tcp", nft=f'ct timeout set "{name}"'),
        Rule(_AFTER_ROUTING, "", out_link=EGRESS, protocol="tcp", nft=f'ct timeout set "{name}"'),
        Rule(_BEFORE_DNAT, "accept", protocol=Not("udp")),
        *(each.detect for each in levels),
        *(each.apply for each in levels),
        Rule(_BEFORE_DNAT, "", protocol="udp", nft=extend),
        Rule(_AFTER_ROUTING, "", in_link=Not(EGRESS), out_link=EGRESS, protocol="udp", nft=extend),
    )
    sets = (dynamic_set("ports", "inet_service"), *(line for each in levels for line in each.sets))
    timeouts = _UDP_TIMEOUT, _BRIEF_TIMEOUT, _timeout(name, "tcp", lasting)
    if not can_count:
        return RuleSet(TIMEOUT_TABLE, rules, (*timeouts, *sets), keep_table=True)
    quota, hurry = _port_quota(table_size - flows), _hurry_ports(table_size, flows, tcp["established"], name)
    # A hurried flow skips the other rules, because kernels differ in whether a second timeout applies.
    jump = Rule(_AFTER_ROUTING, _PUBLISHED, out_link=EGRESS, nft="ct status dnat")
    declarations = *timeouts, *sets, *quota.declarations, *hurry.declarations
    return RuleSet(TIMEOUT_TABLE, (*quota.rules, *hurry.rules, jump, *rules), declarations, keep_table=True)


def mesh_timeouts(table_size: int) -> RuleSet:
    """Return the rules that keep one port's finished flows from filling the mesh sandbox's own table.

    The host's quota bounds its open ones. Finished ones get half of the table here, because their entries
    keep the source ports that the backends still refuse.
    """
    hurry = _hurry_ports(table_size, table_size // 2, 5 * 86400, "tcp")
    jump = Rule(Chain("postrouting", "nat", SRCNAT - 2), _PUBLISHED, nft="ct status dnat")
    return RuleSet("swarmnet-crowded", (*hurry.rules, jump), hurry.declarations)


class _Part(NamedTuple):
    rules: tuple[Rule, ...]
    declarations: tuple[str, ...]


def _hurry_ports(table_size: int, finished: int, established_s: int, tcp_name: str) -> _Part:
    """Return the rules that give short timeouts to the new flows of a crowded published port.

    `ct count` omits finished connections, so a rate bounds them: a port's flows beyond `finished` in each
    `TIME_WAIT_S` are hurried. So are all its flows while its open ones take a quarter of the table.
    """
    lasting = {"established": established_s, "close_wait": established_s}
    rate, level = max(finished // TIME_WAIT_S, 1), table_size // SHARES
    rules, declarations = list[Rule](), list[str]()
    for protocol, name, seconds in (
        ("tcp", f"hurried_{tcp_name}", _HURRIED_TCP | lasting),
        ("udp", "hurried_udp", _HURRIED_UDP),
    ):
        hurry, arrivals = f'ct timeout set "{name}" accept', f"arrivals_{rate}_{protocol}"
        crowded = _over_open_flows(protocol, level, hurry)
        limit = f"timeout 1m limit rate over {rate}/second burst {max(level // SHARES, 1)} packets"
        too_fast = f"update @{arrivals} {{ ct original proto-dst {limit} }} {hurry}"
        rules += [*crowded.rules, Rule(_PUBLISHED, "", protocol=protocol, nft=too_fast)]
        declarations += [_timeout(name, protocol, seconds), dynamic_set(arrivals, "inet_service")]
        declarations += crowded.declarations
    return _Part(tuple(rules), tuple(declarations))


def _port_quota(limit: int) -> _Part:
    tcp, udp = (_over_open_flows(each, limit, "counter drop") for each in ("tcp", "udp"))
    return _Part(tcp.rules + udp.rules, tcp.declarations + udp.declarations)


def _over_open_flows(protocol: str, limit: int, statement: str) -> _Part:
    """Return the rules that apply `statement` to the new flows of a port that has over `limit` open ones.

    Sampling goes on meanwhile, so that no flow slips through between two samples. The sets are named after
    the limit, because their elements keep the one that they were added with.
    """
    above, port = f"over_{limit}_{protocol}", "ct original proto-dst"
    count = f"add @{above}_count {{ {port} ct count over {max(limit // SAMPLE_RATE, 1)} }}"
    detect = f"numgen random mod {SAMPLE_RATE} 0 {count} update @{above} {{ {port} timeout 5s }}"
    rules = (Rule(_PUBLISHED, "", protocol=protocol, nft=e) for e in (detect, f"{port} @{above} {statement}"))
    sets = dynamic_set(f"{above}_count", "inet_service", timeout=False), dynamic_set(above, "inet_service")
    return _Part(tuple(rules), sets)


def _timeout(name: str, protocol: str, seconds: Mapping[str, int]) -> str:
    policy = ", ".join(f"{state} : {value}" for state, value in seconds.items())
    return f"ct timeout {name} {{ protocol {protocol}; policy = {{ {policy} }}; }}"


class _Level(NamedTuple):
    """A fill level of a quota: `detect` notes the sandboxes above it, and `apply` handles their new flows."""

    sets: tuple[str, str]
    detect: Rule
    apply: Rule


def _levels(name: str, divisor: int, flows: int, statement: str = "") -> Iterator[_Level]:
    """Yield a level for the conntrack quota of `flows` and one for the NAT port quota, for each IP version.

    Only sampled flows renew a note, so the level without a `statement` lasts long enough for slow senders.
    """
    for version, ip in FAMILY.items():
        address = f"ipv{version}_addr"
        for kind, key, key_type, quota in (
            ("flows", f"{ip} saddr", address, flows),
            (
                "ports",
                f"{ip} saddr . {ip} daddr . udp dport",
                f"{address} . {address} . inet_service",
                _PORTS // SHARES,
            ),
        ):
            above, limit = f"{name}_{kind}{version}", max(quota // divisor // SAMPLE_RATE, 1)
            count = f"numgen random mod {SAMPLE_RATE} 0 add @{above}_count {{ {key} ct count over {limit} }}"
            note = f"update @{above} {{ {key} timeout {'5s' if statement else '10m'} }}"
            yield _Level(
                (dynamic_set(f"{above}_count", key_type, timeout=False), dynamic_set(above, key_type)),
                Rule(_BEFORE_DNAT, "", nft=f"{count} {note}"),
                Rule(_BEFORE_DNAT, "accept", nft=f"{key} @{above} {statement}".rstrip()),
            )


def sandbox_udp_timeouts(table_size: int) -> RuleSet:
    """Return the UDP part of `host_timeouts` for a sandbox. Lookups that need NAT get the brief timeout."""
    rules = (
        Rule(
            _AFTER_ROUTING,
            "accept",
            destination=RESOLVER_ADDRESS,
            protocol="udp",
            nft='ct timeout set "brief"',
        ),
        Rule(
            _AFTER_ROUTING, "", protocol="udp", nft=f'{_rate(table_size // SHARES)} ct timeout set "silent"'
        ),
    )
    return RuleSet(TIMEOUT_TABLE, rules, (_UDP_TIMEOUT, _BRIEF_TIMEOUT), keep_table=True)


def _rate(flows: int) -> str:
    """Return an nftables limit that admits at most `flows` per UDP idle timeout, half of them as a burst."""
    return f"limit rate {max(flows // 2 // UDP_IDLE_H, 1)}/hour burst {max(flows // 2, 1)} packets"
