"""The nftables commands that enforce a service's egress rules inside a task's own namespace.

There, a flush of the host's firewall cannot remove them, they see no other task's packets, and they end with
the task. A task cannot change them, because it never has CAP_NET_ADMIN.

Every packet of an outgoing connection is checked, so removing a rule also ends its connections.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, collapse_addresses
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network import egress_policy
from swarmnet.core.network.policy import PROTOCOLS, Mode, port_range

NODE_FEATURE: Final = "egress-policy"
"""The feature that a worker reports if its kernel can enforce egress rules."""
NODE_NEEDS: Final = "The node needs libnftables, and Linux 5.16 or later with the netdev family of nftables."
TABLE_NAME: Final = "swarmnet-allow-to"
_TABLE, _LINK_TABLE = f"inet {TABLE_NAME}", f"netdev {TABLE_NAME}"
_REMOVE_LINK_TABLE: Final = (f"add table {_LINK_TABLE}", f"delete table {_LINK_TABLE}")
REMOVE: Final = (f"add table {_TABLE}", f"delete table {_TABLE}", *_REMOVE_LINK_TABLE)

_IP: Final = {4: "ip", 6: "ip6"}
FLOW_SETS: Final = {f"{each}{v}": each for each in ("allowed", "denied", "would_deny") for v in _IP}
"""The verdict of each set that records flows."""
SKIPPED: Final = "skipped"
"""The set that counts the packets whose flow did not fit."""
MAX_FLOWS: Final = 4096
FLOW_TIMEOUT_S: Final = 21 * 24 * 3600


class EgressPolicy(NamedTuple):
    """A task's egress mode, and its rules in text form. `hosts` are its NAME:ADDRESS entries."""

    service: str
    mode: Mode
    rules: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()


class Link(NamedTuple):
    """A sandbox's egress interface. `local` are the addresses of all its interfaces."""

    name: str
    addresses: tuple[str, ...]
    gateways: tuple[str, ...] = ()
    local: tuple[str, ...] = ()


class EgressTable:
    """One sandbox's tables. Rules with the same ports share their sets of destinations."""

    def __init__(self, policy: EgressPolicy, link: Link) -> None:
        self.policy, self.link = policy, link
        self._subnets = defaultdict[str, list[IPv4Network | IPv6Network]](list)
        self._set_of_ports: dict[str, str] = {}
        self._sets_of_pattern = defaultdict[str, set[str]](set)
        for rule in map(egress_policy.parse_rule, policy.rules):
            if subnet := egress_policy.network_of(rule.destination):
                self._subnets[_match_ports(rule)].append(subnet)
            else:
                name = self._set_of_ports.setdefault(_match_ports(rule), f"named{len(self._set_of_ports)}")
                self._sets_of_pattern[rule.destination].add(name)

    def sets_for(self, name: str, address: str) -> set[str]:
        """Return the sets to which an address belongs once the task has resolved `name` to it."""
        patterns = name, *(f"*{name[at:]}" for at, each in enumerate(name) if each == ".")
        return {f"{s}_{_version(address)}" for each in patterns for s in self._sets_of_pattern.get(each, ())}

    def install(self, resolved: Iterable[tuple[str, str]]) -> Iterator[str]:
        """Yield the commands that create the tables, given the (name, address) pairs that the task knows."""
        yield f"add table {_TABLE}"
        for name in (*FLOW_SETS, SKIPPED):
            key = "nf_proto" if name == SKIPPED else f"ipv{name[-1]}_addr . inet_proto . inet_service"
            options = f"flags dynamic,timeout; size {MAX_FLOWS}; timeout {FLOW_TIMEOUT_S}s; gc-interval 1h"
            yield f"add set {_TABLE} {name} {{ type {key}; {options}; }}"
        yield from (f"add set {_TABLE} {name} {{ type ipv{name[-1]}_addr; }}" for name in self._named_sets())
        elements = defaultdict(set)
        for name, address in resolved:
            for each in self.sets_for(name, address):
                elements[each].add(address)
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
            "allow": list(_record("allowed", "accept")),
            "deny": list(_record(verdict, action)),
            "outgoing": [
                *(f"ct direction reply {_IP[_version(each)]} saddr {each} accept" for each in link.addresses),
                f"icmpv6 type {{ 131-136, 143 }} ip6 daddr {on_link} accept",  # neighbour discovery and MLD
                f"ct state invalid,related {action}",  # late segments and ICMP errors are not flows
                *(f"{each} goto allow" for each in self._allowed()),
                "goto deny",
            ],
            "prerouting": [f'iifname "lo" {each} {action}' for each in self._forged_requests()],
            "postrouting": [
                *(f"{each} {action}" for each in self._forged_requests()),
                f'oifname "{link.name}" goto outgoing',
            ],
        }

    def _allowed(self) -> Iterator[str]:
        for ports, subnets in self._subnets.items():
            if ipv4 := [each for each in subnets if isinstance(each, IPv4Network)]:
                yield f"{_IP[4]} daddr {_set(collapse_addresses(ipv4))} {ports}"
            if ipv6 := [each for each in subnets if isinstance(each, IPv6Network)]:
                yield f"{_IP[6]} daddr {_set(collapse_addresses(ipv6))} {ports}"
        for ports, name in self._set_of_ports.items():
            yield from (f"{ip} daddr @{name}_{version} {ports}" for version, ip in _IP.items())

    def _forged_requests(self) -> Iterator[str]:
        """Yield matches for packets that a task sends itself in an outsider's name, to pass as its server."""
        for address in self.link.addresses:
            ip, version = _IP[_version(address)], _version(address)
            local = {e for e in ("127.0.0.0/8", "::1", address, *self.link.local) if _version(e) == version}
            yield f"{ip} daddr {address} {ip} saddr != {_set(sorted(local))} ct state new"


def _record(verdict: str, action: str) -> Iterator[str]:
    for match, port in (("{ tcp, udp }", "th dport"), ("!= { tcp, udp }", "th dport & 0")):
        for version, ip in _IP.items():
            flow = f"{ip} daddr . meta l4proto . {port}"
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
