"""The nftables commands that enforce a service's egress rules inside a task's own namespace.

There, a flush of the host's firewall cannot remove them, they see no other task's packets, and they end with
the task. A task cannot change them, because it never has CAP_NET_ADMIN.

Every packet of an outgoing connection is checked, in both directions, so removing a rule also ends its
connections.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, VERDICT_DENIED, VERDICT_WOULD_DENY, Flow, Verdict
from swarmnet.core.network.firewall import lookups
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.rules import egress_policy
from swarmnet.core.network.rules.extra_hosts import host_pairs
from swarmnet.core.network.rules.network_elements import IP_PROTOCOLS
from swarmnet.core.network.rules.policy import PROTOCOLS, Mode, covers, port_range
from swarmnet.core.network.rules.resolved_names import Pair, in_turns, patterns_of
from swarmnet.core.text.timestamps import stamp

TABLE_NAME: Final = "swarmnet-allow-to"
_TABLE, _LINK_TABLE = f"inet {TABLE_NAME}", f"netdev {TABLE_NAME}"
_REMOVE_LINK_TABLE: Final = (f"add table {_LINK_TABLE}", f"delete table {_LINK_TABLE}")
REMOVE: Final = (f"add table {_TABLE}", f"delete table {_TABLE}", *_REMOVE_LINK_TABLE)

_IP: Final = {4: "ip", 6: "ip6"}
FLOW_SETS: Final = {
    f"{each}{version}": Verdict.Value(f"VERDICT_{each.upper()}")
    for each in ("allowed", "denied", "would_deny")
    for version in _IP
}
"""The verdict of each set that records flows."""
SKIPPED: Final = "skipped"
"""The set that counts the packets whose flow did not fit."""
MAX_FLOWS: Final = 4096
FLOW_LIFETIME_S: Final = 21 * 24 * 3600
_MAX_LISTED: Final = 8192
_MIN_NAMES_OF_FLOW: Final = 16
"""The names at the addresses of one reading share the first limit, but each flow gets at least the second."""
_FIXED: Final = ""
"""Holds an element for a NAME:ADDRESS entry, which is never evicted."""


class EgressPolicy(NamedTuple):
    """A task's egress mode, and its rules in text form. `hosts` are its NAME:ADDRESS entries."""

    service: str
    mode: Mode
    rules: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    service_id: str = ""


class Link(NamedTuple):
    """A sandbox's egress interface. `local` are the addresses of all its interfaces."""

    name: str
    addresses: tuple[str, ...]
    gateways: tuple[str, ...] = ()
    local: tuple[str, ...] = ()


class Counted(NamedTuple):
    """The packets of a flow to a packed address. `protocol` is IP's number, and `seen_at` a Unix time."""

    address: bytes
    protocol: int
    port: int
    verdict: Verdict.ValueType
    packets: int
    seen_at: float


class EgressTable:
    """One sandbox's tables. Rules with the same ports share their sets of destinations."""

    def __init__(self, policy: EgressPolicy, link: Link, resolved: Iterable[Pair] = ()) -> None:
        self.policy, self.link = policy, link
        self.patterns: dict[str, list[types.EgressRule]] = {}
        """The name rules, by destination."""
        self._address_rules: list[tuple[IPv4Network | IPv6Network, types.EgressRule]] = []
        self._set_of_ports: dict[str, str] = {}
        for rule in map(egress_policy.parse_rule, policy.rules):
            if subnet := egress_policy.network_of(rule.destination):
                self._address_rules.append((subnet, rule))
            else:
                self._set_of_ports.setdefault(_match_ports(rule), f"named{len(self._set_of_ports)}")
                self.patterns.setdefault(rule.destination, []).append(rule)
        self._holders: dict[tuple[str, bytes], set[str]] = {}
        """The names for which each set has each of its addresses."""
        hosts = host_pairs(map(str.lower, policy.hosts), next(iter(link.gateways), ""))
        self._fixed = [(name, ip_address(address).packed) for name, address in hosts]
        for name, address in self._fixed:
            self._holders |= {each: {_FIXED} for each in self._elements(name, address)}
        self.admit(resolved)

    def admit(self, resolved: Iterable[Pair]) -> dict[str, list[bytes]]:
        """Allow the addresses that rules select by these names. Return those to add, by set."""
        added = defaultdict(list)
        for name, address in resolved if self.patterns else ():
            for element in self._elements(name, address):
                if element not in self._holders:
                    added[element[0]].append(address)
                self._holders.setdefault(element, set()).add(name)
        return added

    def forget(self, evicted: Iterable[Pair]) -> dict[str, list[bytes]]:
        """Undo `admit`. Return the addresses to delete, by set."""
        deleted = defaultdict(list)
        for name, address in evicted:
            for element in self._elements(name, address):
                if holders := self._holders.get(element):
                    holders.discard(name)
                    if not holders:
                        del self._holders[element]
                        deleted[element[0]].append(address)
        return deleted

    def open_flow(self, address: bytes, protocol: int, port: int, now: float) -> Counted | None:
        """Return a flow without packets for a connection that is open but has no rule, or else None."""
        is_learning, kind = self.policy.mode is Mode.LEARN, IP_PROTOCOLS[protocol]
        names = [name for each in self._named_sets() for name in self._holders.get((each, address), ())]
        names += (name for name, fixed in self._fixed if fixed == address)
        if self._allows_address(address, kind, port) or any(self._allows_name(e, kind, port) for e in names):
            return None
        return Counted(address, protocol, port, VERDICT_WOULD_DENY if is_learning else VERDICT_DENIED, 0, now)

    def flows(self, counted: Sequence[Counted], resolved: Sequence[Pair]) -> list[Flow]:
        """List flows under the names that the task has for their addresses, given oldest first."""
        names = defaultdict[bytes, list[tuple[str, str]]](list)
        for name, address in dict.fromkeys((*self._fixed, *reversed(resolved))):
            if egress_policy.is_name(name):
                names[address].append((name, name.partition(".")[2]))
        most = max(_MAX_LISTED // len(counted), _MIN_NAMES_OF_FLOW)
        chosen = {address: [name for name, _ in in_turns(each)] for address, each in names.items()}
        return [
            Flow(
                source=self.policy.service,
                destination=destination,
                protocol=IP_PROTOCOLS.get(each.protocol, types.RULE_PROTOCOL_ANY),
                port=each.port,
                verdict=verdict,
                packets=each.packets,
                last_seen=stamp(each.seen_at),
                egress=True,
            )
            for each in counted
            for destination, verdict in self._destinations(each, chosen.get(each.address, [])[:most])
        ]

    def _destinations(self, flow: Counted, names: Sequence[str]) -> list[tuple[str, Verdict.ValueType]]:
        """Return the names, or else the address, under which to list a flow, each with its verdict."""
        if flow.verdict != VERDICT_ALLOWED:
            return [(each, flow.verdict) for each in names or [str(ip_address(flow.address))]]
        kind = IP_PROTOCOLS.get(flow.protocol, types.RULE_PROTOCOL_ANY)
        allowed = dict.fromkeys(each for each in names if self._allows_name(each, kind, flow.port))
        listed = [(each, VERDICT_ALLOWED) for each in allowed or [str(ip_address(flow.address))]]
        if self.policy.mode is Mode.LEARN and not self._allows_address(flow.address, kind, flow.port):
            # Such a name passed by the rule of another. A task that resolves it first would be denied.
            listed += ((each, VERDICT_WOULD_DENY) for each in names if each not in allowed)
        return listed

    def _allows_address(self, packed: bytes, protocol: int, port: int) -> bool:
        address = ip_address(packed)
        return any(address in subnet and covers(rule, protocol, port) for subnet, rule in self._address_rules)

    def _allows_name(self, name: str, protocol: int, port: int) -> bool:
        return any(covers(rule, protocol, port) for rule in self._rules_of(name))

    def _rules_of(self, name: str) -> list[types.EgressRule]:
        rules = [rule for each in patterns_of(name) for rule in self.patterns.get(each, ())]
        return rules if rules and egress_policy.is_name(name) else []

    def _elements(self, name: str, address: bytes) -> set[tuple[str, bytes]]:
        """Return each set to which an address belongs once the task has resolved `name` to it, with it."""
        version = 4 if len(address) == 4 else 6
        return {(f"{self._set_of_ports[_match_ports(e)]}_{version}", address) for e in self._rules_of(name)}

    def install(self) -> Iterator[str]:
        """Yield the commands that create the tables."""
        yield transaction(lookups.IN_TASKS)  # these tables turn on connection tracking
        yield f"add table {_TABLE}"
        for name in (*FLOW_SETS, SKIPPED):
            key = "nf_proto" if name == SKIPPED else f"ipv{name[-1]}_addr . inet_proto . inet_service"
            options = f"flags dynamic,timeout; size {MAX_FLOWS}; timeout {FLOW_LIFETIME_S}s; gc-interval 1h"
            yield f"add set {_TABLE} {name} {{ type {key}; {options}; }}"
        yield from (f"add set {_TABLE} {name} {{ type ipv{name[-1]}_addr; }}" for name in self._named_sets())
        elements = defaultdict(list)
        for name, address in self._holders:
            elements[name].append(ip_address(address))
        yield from (f"add element {_TABLE} {name} {_set(each)}" for name, each in elements.items())
        for name, rules in self._chains().items():
            hook = f" {{ type filter hook {name} priority 0; }}" if name.endswith("routing") else ""
            yield f"add chain {_TABLE} {name}{hook}"
            yield from (f"add rule {_TABLE} {name} {rule}" for rule in rules)
        if self.policy.mode is Mode.ENFORCE:
            # Packet sockets bypass the IP hooks. Their frames have no route, and so no routing realm.
            hook = f'type filter hook egress device "{self.link.name}" priority 0; policy drop;'
            yield from (f"add table {_LINK_TABLE}", f"add chain {_LINK_TABLE} egress {{ {hook} }}")
            for match in ("meta rtclassid 0", "@ll,96,16 0x0806"):  # the second is ARP
                yield f"add rule {_LINK_TABLE} egress {match} accept"

    def clear(self) -> Iterator[str]:
        """Yield the commands that make way for another `install`, and keep the recorded flows."""
        yield from (*_REMOVE_LINK_TABLE, f"flush table {_TABLE}")
        yield from (f"delete set {_TABLE} {name}" for name in self._named_sets())

    def _named_sets(self) -> list[str]:
        return [f"{name}_{version}" for name in self._set_of_ports.values() for version in _IP]

    def _chains(self) -> dict[str, list[str]]:
        """Return the rules of each chain, after the chains to which they refer."""
        link, enforcing = self.link, self.policy.mode is Mode.ENFORCE
        verdict, action = ("denied", "drop") if enforcing else ("would_deny", "accept")
        on_link = _set(("ff02::/16", "fe80::/10", *(each for each in link.gateways if ":" in each)))
        return {
            "allow": list(_record("allowed", "accept", "d")),
            "deny": list(_record(verdict, action, "d")),
            "deny_reply": list(_record(verdict, action, "s")),
            "reply": [*(f"{each} accept" for each in self._allowed("s")), "goto deny_reply"],
            "outgoing": [
                *(f"ct direction reply {_IP[_version(each)]} saddr {each} accept" for each in link.addresses),
                f"icmpv6 type {{ 131-136, 143 }} ip6 daddr {on_link} accept",  # neighbour discovery and MLD
                f"ct state invalid,related {action}",  # late segments and ICMP errors are not flows
                *(f"{each} goto allow" for each in self._allowed("d")),
                "goto deny",
            ],
            "prerouting": [
                *(f'iifname "lo" {each} {action}' for each in self._forged_requests()),
                *[f'iifname "{link.name}" ct state established ct direction reply goto reply'] * enforcing,
            ],
            "postrouting": [
                *(f"{each} {action}" for each in self._forged_requests()),
                f'oifname "{link.name}" goto outgoing',
            ],
        }

    def _allowed(self, end: str) -> Iterator[str]:
        """Yield matches for allowed packets whose server is their source ("s") or destination ("d")."""
        by_ports = defaultdict[str, list[IPv4Network | IPv6Network]](list)
        for subnet, rule in self._address_rules:
            by_ports[_match_ports(rule).replace("dport", f"{end}port")].append(subnet)
        for ports, subnets in by_ports.items():
            if ipv4 := [each for each in subnets if isinstance(each, IPv4Network)]:
                yield f"{_IP[4]} {end}addr {_set(collapse_addresses(ipv4))} {ports}"
            if ipv6 := [each for each in subnets if isinstance(each, IPv6Network)]:
                yield f"{_IP[6]} {end}addr {_set(collapse_addresses(ipv6))} {ports}"
        for ports, name in self._set_of_ports.items():
            for version, ip in _IP.items():
                yield f"{ip} {end}addr @{name}_{version} {ports.replace('dport', f'{end}port')}"

    def _forged_requests(self) -> Iterator[str]:
        """Yield matches for packets that a task sends itself in an outsider's name, to pass as its server."""
        for address in self.link.addresses:
            ip, version = _IP[_version(address)], _version(address)
            local = {e for e in ("127.0.0.0/8", "::1", address, *self.link.local) if _version(e) == version}
            yield f"{ip} daddr {address} {ip} saddr != {_set(sorted(local))} ct state new"


def _record(verdict: str, action: str, end: str) -> Iterator[str]:
    for match, port in (("{ tcp, udp }", f"th {end}port"), ("!= { tcp, udp }", "th dport & 0")):
        for version, ip in _IP.items():
            flow = f"{ip} {end}addr . meta l4proto . {port}"
            yield f"meta l4proto {match} update @{verdict}{version} {{ {flow} counter }} {action}"
    yield from (f"update @{SKIPPED} {{ meta nfproto counter }}", action)


def _match_ports(rule: types.EgressRule) -> str:
    for name in ("tcp", "udp"):
        if rule.protocol == PROTOCOLS[name]:
            ports = port_range(rule)
            return f"{name} dport {ports[0]}" + (f"-{ports[-1]}" if ports[0] != ports[-1] else "")
    return f"meta l4proto {_set((1, 58) if rule.protocol == types.RULE_PROTOCOL_ICMP else (1, 6, 17, 58))}"


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _set(elements: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, elements))} }}"
