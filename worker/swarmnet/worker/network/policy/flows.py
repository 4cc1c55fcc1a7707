"""The flows and counters that a policy table has recorded, read by netlink (linux/netfilter/nf_tables.h).

They are stored only in the kernel, so they survive restarts and cost the worker nothing until they are read.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmnet.api.v1 import flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.enforcement.rules import IP_PROTOCOLS
from swarmnet.core.network.enforcement.ruleset import FLOW_TIMEOUT_S, MAX_FLOWS, SKIPPED, TABLE_NAME, VERDICTS
from swarmnet.core.text.timestamps import stamp
from swarmnet.worker.network.netlink.netlink import Netlink, attributes, string, text, walk
from swarmnet.worker.network.netlink.nft_sets import BRIDGE, NftSet, commit
from swarmnet.worker.network.netlink.reader import Reader

_GET_SET, _GET_ELEMENTS, _GET_OBJECT = (10 << 8 | each for each in (10, 13, 19))
_IN_TABLE: Final = struct.pack("=B3x", BRIDGE) + text(1, TABLE_NAME)
_NAME, _ELEMENTS, _OBJECT_DATA, _EXPRESSION_DATA, _PACKETS = 2, 3, 4, 2, 2
_READ_ELEMENT: Final = Reader(struct.Struct("="), 1, 5, 7)
"""NFTA_SET_ELEM_KEY, EXPIRATION and EXPR."""
_KEY: Final = struct.Struct("=IIB3x2s2x")
"""The identities of source and destination, the IP protocol and the port."""


class _Record(NamedTuple):
    age_s: float
    key: bytes
    packets: int


def set_names(netlink: Netlink) -> list[str]:
    """Return the names of the policy table's sets. Raise NetlinkError if there is no table."""
    return [string(attributes(each[4:]), _NAME) for each in netlink.dump(_GET_SET, _IN_TABLE)]


def read_counters(netlink: Netlink) -> dict[str, int]:
    """Return the number of packets for each of VERDICTS and for SKIPPED."""
    counters = (attributes(each[4:]) for each in netlink.dump(_GET_OBJECT, _IN_TABLE))
    return {string(each, _NAME): _packets(each[_OBJECT_DATA]) for each in counters}


def read_flows(netlink: Netlink, names: Mapping[int, str], now: float) -> flows_pb2.NodeFlows:
    """Return the flows between the identities in `names`. `now` is the Unix time."""
    answer = flows_pb2.NodeFlows(skipped_packets=read_counters(netlink).get(SKIPPED, 0))
    for verdict in VERDICTS:
        merged: dict[object, flows_pb2.Flow] = {}  # ICMP and ICMPv6 are one flow
        for record in _records(netlink, verdict):
            source, destination, number, port = _KEY.unpack(record.key)
            if source not in names or destination not in names:
                continue
            protocol = IP_PROTOCOLS.get(number, types.RULE_PROTOCOL_ANY)
            if (key := (source, destination, protocol, port)) not in merged:
                merged[key] = answer.flows.add(
                    source=names[source],
                    destination=names[destination],
                    protocol=protocol,
                    port=int.from_bytes(port, "big"),
                    verdict=flows_pb2.Verdict.Value(f"VERDICT_{verdict.upper()}"),
                    last_seen=stamp(now - record.age_s),
                )
            merged[key].packets += record.packets
    return answer


def make_room(netlink: Netlink) -> None:
    """Evict a quarter of each full set: the oldest flows of the sources that have the most.

    So a port scan by one service cannot hide the flows of the others for long.
    """
    for verdict in VERDICTS:
        if len(records := _records(netlink, verdict)) < MAX_FLOWS:
            continue
        counts, ranks = Counter[int](), {}
        for record in records:
            source = _KEY.unpack(record.key)[0]
            counts[source] += 1
            ranks[record.key] = counts[source]
        evicted = sorted(ranks, key=ranks.__getitem__)[-MAX_FLOWS // 4 :]
        commit(netlink, list(NftSet(BRIDGE, TABLE_NAME, verdict).delete(evicted)))


def _records(netlink: Netlink, name: str) -> list[_Record]:
    """Return the flows in a set, the most recent first. A dump can repeat elements while the set grows."""
    bodies = netlink.dump(_GET_ELEMENTS, _IN_TABLE + text(_NAME, name))
    return sorted({each.key: each for body in bodies for each in _decode(body)}.values())


def _decode(body: memoryview) -> Iterator[_Record]:
    elements = attributes(body[4:])[_ELEMENTS]
    for _, start, end in walk(elements):
        key, expires_ms, counter = _READ_ELEMENT(elements[start:end])
        if counter:
            age_s = FLOW_TIMEOUT_S - int.from_bytes(expires_ms, "big") / 1000
            yield _Record(age_s, key[4:], _packets(attributes(counter)[_EXPRESSION_DATA]))


def _packets(counter: memoryview) -> int:
    return int.from_bytes(attributes(counter)[_PACKETS], "big")
