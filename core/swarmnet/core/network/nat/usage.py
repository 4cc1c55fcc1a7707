"""The nftables sets in which a sandbox records what its flows lead to, at each flow's first packet.

They tell the worker whether a withdrawn backend concerns the sandbox, without a walk of the host's conntrack
table, and they outlive the worker. For each IP version:

    routes     each protocol, frontend and backend that a flow has been translated to
    flows      the first few translated UDP flows, which can then be deleted by their addresses and ports
    unlisted   the last destinations of all other UDP flows

`INCOMPLETE` has an element while a flow may be missing from them.
"""

import struct
from collections.abc import Iterator
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import Flow, Route
from swarmnet.core.network.firewall.model import SRCNAT, Chain, Rule, RuleSet
from swarmnet.core.network.firewall.nftables import FAMILY

TABLE: Final = "swarmnet-usage"
ROUTES, FLOWS, UNLISTED, INCOMPLETE = "routes", "flows", "unlisted", "incomplete"
MAX_FLOWS: Final = 64
MARK_INCOMPLETE: Final = f"add element inet {TABLE} {INCOMPLETE} {{ ipv4 }}\n"
_CHAIN: Final = Chain("postrouting", "nat", SRCNAT - 2)


def _set(name: str, key_type: str, size: int = 0) -> str:
    # No element expires. Only a set with the timeout flag can spare the kernel a scan every second.
    limit = f" size {size};" if size else ""
    return f"set {name} {{ type {key_type}; flags dynamic,timeout; gc-interval 1h;{limit} }}"


def _sets() -> Iterator[str]:
    yield _set(INCOMPLETE, "nf_proto")
    for version in FAMILY:
        address = f"ipv{version}_addr"
        yield _set(f"{ROUTES}{version}", f"inet_proto . {address} . {address}")
        yield _set(f"{FLOWS}{version}", f"{address} . inet_service . " * 2 + address, MAX_FLOWS)
        yield _set(f"{UNLISTED}{version}", address)


def _rules() -> Iterator[Rule]:
    """Yield rules that each accept a flow once it is recorded. A full set leaves it to the next rule."""
    accept, untranslated = Rule(_CHAIN, "accept"), "ct status & dnat == 0"
    yield accept._replace(destination=RESOLVER_ADDRESS)
    yield accept._replace(protocol="tcp", nft=untranslated)
    for version, ip in FAMILY.items():
        frontend = f"ct original {ip} daddr"
        route = f"ct status dnat add @{ROUTES}{version} {{ meta l4proto . {frontend} . {ip} daddr }}"
        flow = f"add @{FLOWS}{version} {{ {ip} saddr . udp sport . {frontend} . udp dport . {ip} daddr }}"
        unlisted = f"add @{UNLISTED}{version} {{ {ip} daddr }}"
        yield accept._replace(version=version, protocol="tcp", nft=route)
        for record in (f"{route} {flow}", f"{route} {unlisted}", f"{untranslated} {unlisted}"):
            yield accept._replace(version=version, protocol="udp", nft=record)
    for protocol in ("tcp", "udp"):
        yield accept._replace(protocol=protocol, nft=f"add @{INCOMPLETE} {{ meta nfproto }}")


RULES: Final = RuleSet(TABLE, tuple(_rules()), tuple(_sets()), keep_table=True)


def route_key(route: Route) -> bytes:
    return struct.pack("B3x", route.protocol) + _packed(route.frontend) + _packed(route.backend)


def route_of(key: bytes) -> Route:
    middle = 2 + len(key) // 2
    return Route(key[0], _text(key[4:middle]), _text(key[middle:]))


def flow_key(flow: Flow) -> bytes:
    source, frontend, backend = map(_packed, (flow.source, flow.destination, flow.reply_source))
    return _flow_layout(len(source)).pack(source, flow.source_port, frontend, flow.target, backend)


def flow_of(key: bytes) -> Flow:
    source, source_port, frontend, port, backend = _flow_layout((len(key) - 8) // 3).unpack(key)
    sender, to, answerer = map(_text, (source, frontend, backend))
    return Flow(to, port, answerer, port, source_port, sender)


def _flow_layout(address_bytes: int) -> struct.Struct:
    return struct.Struct(f"!{address_bytes}sH2x{address_bytes}sH2x{address_bytes}s")


def _packed(address: str) -> bytes:
    return ip_address(address).packed


@lru_cache(maxsize=1 << 12)
def _text(packed: bytes) -> str:
    return str(ip_address(packed))
