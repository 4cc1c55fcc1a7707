"""A policy table's recorded flows and counters, read by netlink (linux/netfilter/nf_tables.h)."""

import struct
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmnet.api.v1 import flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.enforcement.ruleset import (
    FLOW_LIFETIME_S,
    MAX_FLOWS,
    REFUSED,
    TABLE_NAME,
    VERDICTS,
    Severed,
)
from swarmnet.core.network.rules.network_elements import IP_PROTOCOLS
from swarmnet.core.network.rules.policy import UNKNOWN
from swarmnet.core.text.timestamps import stamp
from swarmnet.worker.network.firewall.namespace_tables import Ruleset
from swarmnet.worker.network.netlink.netlink import Netlink, attributes, string, text, walk
from swarmnet.worker.network.netlink.nft_sets import BRIDGE, NftSet
from swarmnet.worker.network.netlink.reader import Reader

_GET_SET, _GET_ELEMENTS, _GET_OBJECT = (10 << 8 | each for each in (10, 13, 19))
_IN_TABLE: Final = struct.pack("=B3x", BRIDGE) + text(1, TABLE_NAME)
_NAME, _ELEMENTS, _OBJECT_DATA, _EXPRESSION_DATA, _PACKETS = 2, 3, 4, 2, 2
_READ_ELEMENT: Final = Reader(struct.Struct("="), 1, 5, 7)
"""NFTA_SET_ELEM_KEY, EXPIRATION and EXPR."""
_KEY: Final = struct.Struct("=IIB3x2s2x")
"""The identities of source and destination, the IP protocol and the port. REFUSED has only the first two."""
_SEVERED: Final = struct.Struct("!6s2x6s2xB3xH2xH2x")
_VERDICT_OF: Final = {
    **{name: flows_pb2.Verdict.Value(f"VERDICT_{name.upper()}") for name in VERDICTS},
    REFUSED: flows_pb2.VERDICT_DENIED,
}


class _Record(NamedTuple):
    age_s: float
    key: bytes
    packets: int


def set_names(netlink: Netlink) -> list[str]:
    """Return the names of the policy table's sets. Raise NetlinkError if there is no table."""
    return [string(attributes(each[4:]), _NAME) for each in netlink.dump(_GET_SET, _IN_TABLE)]


def read_severed(netlink: Netlink) -> frozenset[Severed]:
    """Return the connections that the table severs. Raise NetlinkError if it has no such set."""
    keys = map(_SEVERED.unpack, NftSet(BRIDGE, TABLE_NAME, "severed").keys(netlink))
    return frozenset(Severed(client.hex(":"), server.hex(":"), *rest) for client, server, *rest in keys)


def read_counters(netlink: Netlink) -> dict[str, int]:
    """Return the number of packets for each of VERDICTS and for SKIPPED."""
    counters = (attributes(each[4:]) for each in netlink.dump(_GET_OBJECT, _IN_TABLE))
    return {string(each, _NAME): _packets(each[_OBJECT_DATA]) for each in counters}


def read_flows(netlink: Netlink, names: Mapping[int, str], now: float) -> dict[bytes, flows_pb2.Flow]:
    """Return the flows by set and key. `names` are by identity, and `now` is the Unix time."""
    found = {}
    for name in _VERDICT_OF.keys() & set_names(netlink):  # a previous release's table has fewer
        for record in _records(netlink, name):
            source, destination, number, port = _KEY.unpack(record.key.ljust(_KEY.size, b"\0"))
            found[name.encode() + record.key] = flows_pb2.Flow(
                source=names.get(source, UNKNOWN),
                destination=names.get(destination, UNKNOWN),
                protocol=IP_PROTOCOLS.get(number, types.RULE_PROTOCOL_ANY),
                port=int.from_bytes(port, "big"),
                verdict=_VERDICT_OF[name],
                packets=record.packets,
                last_seen=stamp(now - record.age_s),
            )
    return found


def make_room(ruleset: Ruleset) -> None:
    """Evict a quarter of each full set: the oldest flows of the sources that have the most.

    So a port scan by one service cannot hide the flows of the others for long.
    """
    for verdict in _VERDICT_OF:
        if len(records := _records(ruleset.netlink, verdict)) < MAX_FLOWS:
            continue
        counts, ranks = Counter[bytes](), {}
        for record in records:
            source = record.key[:4]
            counts[source] += 1
            ranks[record.key] = counts[source]
        evicted = sorted(ranks, key=ranks.__getitem__)[-MAX_FLOWS // 4 :]
        ruleset.commit(list(NftSet(BRIDGE, TABLE_NAME, verdict).delete(evicted)))


def _records(netlink: Netlink, name: str) -> list[_Record]:
    """Return the flows in a set, the most recent first. A dump can repeat elements while the set grows."""
    bodies = netlink.dump(_GET_ELEMENTS, _IN_TABLE + text(_NAME, name))
    return sorted({each.key: each for body in bodies for each in _decode(body)}.values())


def _decode(body: memoryview) -> Iterator[_Record]:
    elements = attributes(body[4:])[_ELEMENTS]
    for _, start, end in walk(elements):
        key, expires_ms, counter = _READ_ELEMENT(elements[start:end])
        if counter:
            age_s = FLOW_LIFETIME_S - int.from_bytes(expires_ms, "big") / 1000
            yield _Record(age_s, key[4:], _packets(attributes(counter)[_EXPRESSION_DATA]))


def _packets(counter: memoryview) -> int:
    return int.from_bytes(attributes(counter)[_PACKETS], "big")
