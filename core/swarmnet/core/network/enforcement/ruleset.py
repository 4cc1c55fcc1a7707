"""The nftables commands that enforce a policy on a network's bridge.

Frames are identified by their MACs, which the bridge and the VXLAN device bind to a port or node. While a
frame is in the table, its mark holds the source's identity and its priority the destination's.

The receiving node checks every frame. So does the sending node, which is the first to know that one of its
addresses has a new owner. Many kernels cannot track connections on a bridge, so replies are recognised thus:

    TCP    any segment but an opening SYN, from a port that the receiver may connect to
    UDP    a datagram from such a port, to a port that has sent to it; the client's node remembers these
    ICMP   an echo reply to a service that may send requests

A connection that no rule allows can look like an allowed one in the other direction, if its client admits
the server on a range of ports. So the server's node notes which end has opened such a UDP flow, and the
worker lists such TCP connections, which it finds in the sockets (open_connections.py).

ICMP errors and non-initial fragments have no ports. They pass between services that any rule connects.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from swarmnet.core.network.datapath.layout import VXLAN
from swarmnet.core.network.rules.network_elements import ALL_PORTS, ATTACHED_IDENTITY, BLOCK_BITS, Key
from swarmnet.core.network.rules.policy import Mode

TABLE_NAME: Final = "swarmnet-policy"
_TABLE: Final = f"bridge {TABLE_NAME}"
REMOVE: Final = (f"add table {_TABLE}", f"delete table {_TABLE}")

_TUNNEL: Final = '"vx*"'
"""Matches each of VXLAN_NAMES, and no sandbox's port."""

VERDICTS: Final = ("allowed", "denied", "would_deny")
"""The names of the sets that record flows, and of the counters of their packets."""
REFUSED: Final = "refused"
"""The set that records denied packets that belong to no flow, such as fragments, by their two ends."""
SKIPPED: Final = "skipped"
"""The counter of packets whose flow did not fit into its set."""
MAX_FLOWS: Final = 4096
FLOW_LIFETIME_S: Final = 24 * 3600

_UDP_SETS: Final = {"sent": "timeout 2h; gc-interval 1m", "overflow": "timeout 30s; gc-interval 5s"}
"""A local endpoint's sets of UDP requests. They are its own, so that no other endpoint can fill them."""
_MAX_UDP_FLOWS: Final = 65536
FIRST_EPHEMERAL_PORT: Final = 32768
"""Tells clients from servers when flows are recorded, and in connections that are older than the policy."""
_OTHER_UDP_SETS: Final = {
    "asked": "ether_addr . ether_addr . inet_service . inet_service",
    "adopted": "ether_addr . inet_service",
}
"""The ends of flows that could be taken for the opposite ones, and the clients from before the policy."""
_FLOW_TYPE: Final = "mark . classid . inet_proto . inet_service"
_MEMBER_SETS: Final = (
    ("map", "sources", "ifname . ether_addr : mark"),
    ("map", "destinations", "ether_addr : classid"),
    ("map", "udp_from", "ether_addr : verdict"),
    ("map", "udp_to", "ether_addr : verdict"),
    ("set", "severed", "ether_addr . ether_addr . inet_proto . inet_service . inet_service"),
)


class Member(NamedTuple):
    """The owner of a MAC. `sandbox` is the name of its sandbox if it is local, and empty otherwise.

    The frames of a remote one arrive at the VXLAN devices named `tunnels`.
    """

    identity: int
    sandbox: str = ""
    tunnels: tuple[str, ...] = (VXLAN,)


class Severed(NamedTuple):
    """A denied connection that the rules alone would let pass. The ends are MACs."""

    client: str
    server: str
    protocol: int
    client_port: int
    port: int


class Expected(NamedTuple):
    """A local UDP socket that is older than the policy. `server` is an identity; 0 unless it is connected."""

    mac: str
    sandbox: str
    own_port: int
    server: int = 0
    port: int = 0


class Lookup(NamedTuple):
    """An nftables set of the requests, or the replies, that a policy allows, by ranges of 2**`bits` ports."""

    bits: int | None
    any_source: bool
    reply: bool

    @property
    def name(self) -> str:
        kind = "pairs" if self.bits is None else self.bits
        return f"{'reply' if self.reply else 'request'}_{'any_' * self.any_source}{kind}"

    def fields(self, sender: str, receiver: str, protocol: str, port: str) -> str:
        """Return the nftables concatenation of the arguments that are part of this set's key."""
        fields = [sender if self.reply else receiver] if self.any_source else [sender, receiver]
        if self.bits is not None:
            fields += [protocol] if self.bits == ALL_PORTS else [protocol, port]
        return " . ".join(fields)

    def element(self, key: Key) -> str:
        ends = key.source or 0, key.destination
        sender, receiver = ends[::-1] if self.reply else ends
        return self.fields(str(sender), _classid(receiver), str(key.protocol), str(key.port))

    def match(self) -> str:
        port = "th sport" if self.reply else "th dport"
        if self.bits:
            port += f" & {0x10000 - (1 << self.bits)}"
        match = f"{self.fields('meta mark', 'meta priority', 'meta l4proto', port)} @{self.name}"
        if not self.any_source:
            return match
        if self.reply:
            return f"meta priority != {_classid(0)} meta priority != {_classid(ATTACHED_IDENTITY)} {match}"
        return f"meta mark != 0 meta mark != {ATTACHED_IDENTITY} {match}"


_LOOKUPS: Final = tuple(
    Lookup(bits, any_source, reply)
    for bits in (*BLOCK_BITS, None)
    for any_source in (False, True)
    for reply in (False, True)
)


def _classid(identity: int) -> str:
    return f'"{identity >> 16:x}:{identity & 0xFFFF:x}"'


def reset() -> Iterator[str]:
    """Yield nft commands that create the table, or clear all but its recorded flows and UDP requests."""
    yield from (f"add table {_TABLE}", f"flush table {_TABLE}")
    yield f"add chain {_TABLE} forward {{ type filter hook forward priority 0; policy drop; }}"
    lookups = (("set", each.name, each.fields(*_FLOW_TYPE.split(" . "))) for each in _LOOKUPS)
    for kind, name, type_ in (*_MEMBER_SETS, *lookups):
        yield from (f"add {kind} {_TABLE} {name} {{ type {type_}; }}", f"flush {kind} {_TABLE} {name}")
    for name in (*VERDICTS, REFUSED):
        type_ = "mark . classid" if name == REFUSED else _FLOW_TYPE
        yield _dynamic_set(name, type_, MAX_FLOWS, f"timeout {FLOW_LIFETIME_S}s; gc-interval 1m")
    for name, type_ in _OTHER_UDP_SETS.items():
        yield _dynamic_set(name, type_, _MAX_UDP_FLOWS, _UDP_SETS["sent"])
    yield from (f"add counter {_TABLE} {name}" for name in (*VERDICTS, SKIPPED))


def _dynamic_set(name: str, type_: str, size: int, expiry: str) -> str:
    return f"add set {_TABLE} {name} {{ type {type_}; flags dynamic,timeout; size {size}; {expiry}; }}"


def change_keys(before: frozenset[Key], after: frozenset[Key]) -> Iterator[str]:
    for verb, keys in (("delete", before - after), ("add", after - before)):
        elements = defaultdict(list)
        for key in keys:
            for reply in (False, True):
                lookup = Lookup(key.bits, key.source is None, reply)
                elements[lookup.name].append(lookup.element(key))
        yield from _change_elements(verb, elements)


def change_members(removed: Mapping[str, Member], added: Mapping[str, Member]) -> Iterator[str]:
    """Yield nft commands that delete and add the map elements that tie MACs to identities and sandboxes."""
    for verb, members in (("delete", removed), ("add", added)):
        elements = defaultdict(list)
        for mac, (identity, sandbox, tunnels) in members.items():
            values = {"sources": str(identity), "destinations": _classid(identity)}
            if sandbox:
                values |= {"udp_from": f"jump from_{sandbox}", "udp_to": f"jump to_{sandbox}"}
            for name, value in values.items():
                # Before Linux 5.18, the bridge accepts a MAC from any port.
                ports = (sandbox,) if sandbox else tunnels
                for key in [f'"{each}" . {mac}' for each in ports] if name == "sources" else [mac]:
                    elements[name].append(f"{key} : {value}" if verb == "add" else key)
        yield from _change_elements(verb, elements)


def change_severed(before: frozenset[Severed], after: frozenset[Severed]) -> Iterator[str]:
    for verb, changed in (("delete", before - after), ("add", after - before)):
        if changed:
            yield from _change_elements(verb, {"severed": [" . ".join(map(str, each)) for each in changed]})


def expect_replies(sockets: Iterable[Expected]) -> Iterator[str]:
    """Yield nft commands that admit replies to sockets whose requests the table has not seen."""
    elements = defaultdict(list)
    for each in islice(sockets, _MAX_UDP_FLOWS // 4):
        if each.server:
            elements[f"sent_{each.sandbox}"].append(f"{each.server} . {each.own_port} . {each.port}")
        else:
            elements["adopted"].append(f"{each.mac} . {each.own_port}")
    return _change_elements("add", elements)


def _change_elements(verb: str, elements: Mapping[str, list[str]]) -> Iterator[str]:
    return (f"{verb} element {_TABLE} {name} {{ {', '.join(each)} }}" for name, each in elements.items())


def add_sandbox(sandbox: str) -> Iterator[str]:
    """Yield nft commands that create the sets and chains that remember a local endpoint's UDP requests."""
    request, reply = "meta mark . udp sport . udp dport", "meta mark . udp dport . udp sport"
    sets = {f"{kind}_{sandbox}": expiry for kind, expiry in _UDP_SETS.items()}
    for name, expiry in sets.items():
        yield _dynamic_set(name, "mark . inet_service . inet_service", _MAX_UDP_FLOWS, expiry)
    yield from _replace_chains(
        {
            f"from_{sandbox}": [f"update @{each} {{ {request} }} return" for each in sets],
            f"to_{sandbox}": [
                f"{reply} @{each} update @{each} {{ {reply} }} goto udp_reply" for each in sets
            ],
        }
    )


def remove_sandbox(sandbox: str) -> Iterator[str]:
    for chain in (f"from_{sandbox}", f"to_{sandbox}"):
        yield from (f"flush chain {_TABLE} {chain}", f"delete chain {_TABLE} {chain}")
    yield from (f"delete set {_TABLE} {kind}_{sandbox}" for kind in _UDP_SETS)


def sandboxes_in(set_names: Iterable[str]) -> set[str]:
    """Return the names of the sandboxes whose UDP request sets are among these nftables sets."""
    return {name.removeprefix("sent_") for name in set_names if name.startswith("sent_")}


def used_lookups(keys: Iterable[Key]) -> tuple[Lookup, ...]:
    used = {(key.bits, key.source is None) for key in keys}
    return tuple(each for each in _LOOKUPS if (each.bits, each.any_source) in used)


def chains(
    mode: Mode, lookups: Collection[Lookup], udp_ranges: Collection[Lookup] = (), severs: bool = False
) -> Iterator[str]:
    """Yield nft commands that replace the policy chains that all endpoints share.

    `udp_ranges` are the lookups of ranges of UDP ports. `severs` adds the check of `Severed`.
    """
    requests, replies = (
        [each for each in lookups if each.bits is not None and each.reply is reply] for reply in (False, True)
    )
    pairs = (each for each in lookups if each.bits is None)
    return _replace_chains(
        {
            "forward": (*_SEVER, *_FORWARD) if severs else _FORWARD,
            "check_related": [*(f"{each.match()} goto deliver" for each in pairs), "goto refuse"],
            **_tcp_chains(mode, (each for each in lookups if each.bits is not None)),
            **_udp_chains(mode, requests, replies, [each for each in udp_ranges if each.reply]),
            **_icmp_chains(requests, replies),
            **_verdict_chains(mode),
        }
    )


def _replace_chains(rules: Mapping[str, Iterable[str]]) -> Iterator[str]:
    for name in rules:
        yield from (f"add chain {_TABLE} {name}", f"flush chain {_TABLE} {name}")
    yield from (f"add rule {_TABLE} {name} {rule}" for name, each in rules.items() for rule in each)


_CLEAR: Final = f"meta mark set 0 meta priority set {_classid(0)}"
_SET_SOURCE: Final = "meta mark set iifname . ether saddr map @sources"
_SET_DESTINATION: Final = "meta priority set ether daddr map @destinations"
_FRAGMENT_OFFSET, _SYN_AND_ACK = "@nh,48,16 & 0x1fff", "@th,104,8 & 0x12"
"""Raw header fields, for which nft adds no further test of the protocol."""
_SEVER: Final = tuple(
    f"ether {a}addr . ether {b}addr . meta l4proto . th {a}port . th {b}port @severed "
    f"{_SET_SOURCE} {_SET_DESTINATION} goto {chain}"
    for a, b, chain in (("s", "d", "deny"), ("d", "s", "deny_portless"))
)
_FORWARD: Final = (
    # Allowed TCP is most of the traffic, so it leaves first.
    f"meta l4proto tcp {_FRAGMENT_OFFSET} != 1 {_SET_SOURCE} {_SET_DESTINATION} jump check_tcp",
    f"{_CLEAR} {_SET_SOURCE}",
    _SET_DESTINATION,
    "meta protocol ip ip frag-off & 0x1fff != 0 goto check_fragment",
    "meta protocol ip6 frag frag-off != 0 goto check_related",
    "meta l4proto tcp goto deny_tcp",
    "meta l4proto udp goto check_udp",
    "meta protocol arp goto deliver",
    "meta l4proto { 1, 58 } goto check_icmp",
    "meta protocol { ip, ip6 } goto deny_portless",
)


def _accept_tcp(lookup: Lookup) -> str:
    if lookup.reply:
        return f"{_SYN_AND_ACK} != 2 {lookup.match()} {_CLEAR} accept"
    return f"{lookup.match()} goto {'allow_tcp_range' if lookup.bits else 'allow'}"


def _tcp_chains(mode: Mode, lookups: Iterable[Lookup]) -> dict[str, list[str]]:
    return {
        # A fragment at offset 8 would carry the flags past the check of the first one (RFC 1858).
        "check_fragment": [
            "meta protocol ip ip protocol tcp ip frag-off & 0x1fff == 1 goto refuse",
            "goto check_related",
        ],
        "check_tcp": list(map(_accept_tcp, lookups)),
        "deny_tcp": [
            "tcp flags & (syn | ack) == syn goto deny",
            # Record connections that were opened before the policy changed.
            f"tcp sport >= {FIRST_EPHEMERAL_PORT} tcp dport < {FIRST_EPHEMERAL_PORT} goto deny",
            # Either end may be the server, so a port would suggest a wrong rule.
            "goto deliver" if mode is Mode.LEARN else "goto deny_portless",
        ],
        "allow_tcp_range": [
            f"tcp dport >= {FIRST_EPHEMERAL_PORT} tcp flags & (syn | ack) != syn goto deliver",
            "goto allow",
        ],
    }


def _udp_chains(
    mode: Mode, requests: Collection[Lookup], replies: Iterable[Lookup], ranges: Collection[Lookup]
) -> dict[str, list[str]]:
    matches = [each.match() for each in replies]
    allowed_replies = [f"{each} goto deliver" for each in matches]
    learning = mode is Mode.LEARN
    request, answer = (f"ether {a}addr . ether {b}addr . udp {a}port . udp {b}port" for a, b in ("ds", "sd"))
    client = "ether daddr . udp dport"
    ambiguous = [""] if learning else [each.match() for each in ranges]  # the rules to come are unknown
    note = [f"oifname != {_TUNNEL} {each} update @asked {{ {request} }}" for each in ambiguous]
    refresh = [f"{each} update @asked {{ {answer} }} goto deliver" for each in matches]
    return {
        "check_udp": [
            "ether daddr vmap @udp_to",
            *[f"{answer} @asked goto udp_answer"] * bool(ambiguous),
            *(f"{each.match()} goto allow_udp" for each in requests),
            f"udp sport < {FIRST_EPHEMERAL_PORT} {client} @adopted jump udp_adopted",
            "goto learn_udp" if learning else f"oifname {_TUNNEL} jump udp_reply",
            "goto deny",
        ],
        "udp_reply": ["goto deliver"] if learning else allowed_replies,
        "udp_answer": [
            *refresh,
            *(
                f"{each.match()} goto allow_udp" for each in requests if not each.bits
            ),  # a rule names its port
            "goto deliver" if learning else "goto deny_portless",
        ],
        "udp_adopted": [f"{each} update @adopted {{ {client} }} goto deliver" for each in matches],
        "allow_udp": [*note, "jump remember", "goto allow"],
        "learn_udp": [
            f"udp sport < {FIRST_EPHEMERAL_PORT} udp dport >= {FIRST_EPHEMERAL_PORT} goto deny",
            *note,
            "jump remember",
            "goto deny",
        ],
        # The reply will have the server's identity in its mark, so the request is stored that way.
        "remember": [
            f"iifname {_TUNNEL} return",
            "meta mark set 0 meta mark set oifname . ether daddr map @sources",
            "ether saddr vmap @udp_from",
            f"meta mark set 0 {_SET_SOURCE}",
        ],
    }


def _icmp_chains(requests: Iterable[Lookup], replies: Iterable[Lookup]) -> dict[str, list[str]]:
    errors = "destination-unreachable, time-exceeded, parameter-problem"
    echoes = "echo-request : goto echo_request, echo-reply : goto echo_reply"
    return {
        "check_icmp": [
            # The port filter (frames.py) validates neighbour discovery that has this hop limit.
            "ip6 hoplimit 255 icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } goto deliver",
            f"icmp type vmap {{ {echoes} }}",
            f"icmpv6 type vmap {{ {echoes} }}",
            f"icmp type {{ {errors} }} goto check_related",
            f"icmpv6 type {{ {errors}, packet-too-big }} goto check_related",
            "goto refuse",
        ],
        "echo_request": [
            *(f"{each.match()} goto allow_portless" for each in requests if each.bits == ALL_PORTS),
            "goto deny_portless",
        ],
        "echo_reply": [
            *(f"{each.match()} goto deliver" for each in replies if each.bits == ALL_PORTS),
            "goto refuse",
        ],
    }


_REFUSE: Final = (
    # Every IPv6 interface sends these by itself.
    "icmpv6 type { nd-router-solicit, mld-listener-report, mld-listener-done, mld2-listener-report } drop",
    f"counter name denied update @{REFUSED} {{ meta mark . meta priority counter }} drop",
    f"counter name {SKIPPED} drop",
)


def _verdict_chains(mode: Mode) -> dict[str, list[str]]:
    """Return the chains that record a packet once: on the node that drops it, or else on the receiver's."""
    learning = mode is Mode.LEARN
    denial = ("would_deny", "accept") if learning else ("denied", "drop")
    # The mark and priority must not reach the underlay's routing. A veth clears them by itself.
    rules = {"deliver": [f"{_CLEAR} accept"], "refuse": ["goto deliver"] if learning else list(_REFUSE)}
    for chain, (name, action) in (("allow", ("allowed", "accept")), ("deny", denial)):
        for suffix, port in (("", "th dport"), ("_portless", "th dport & 0")):
            flow = f"meta mark . meta priority . meta l4proto . {port}"
            rules[chain + suffix] = [
                *([] if action == "drop" else [f"oifname {_TUNNEL} {_CLEAR} accept"]),
                f"counter name {name} update @{name} {{ {flow} counter }} {action}",
                f"counter name {SKIPPED} {action}",
            ]
    return rules
