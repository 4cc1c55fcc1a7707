"""The egress flows that a sandbox's table has recorded, read by netlink (linux/netfilter/nf_tables.h)."""

import struct
import time
from collections.abc import Iterator
from typing import Final

from swarmnet.core.network.rules.egress_elements import (
    FLOW_LIFETIME_S,
    FLOW_SETS,
    SKIPPED,
    TABLE_NAME,
    Counted,
)
from swarmnet.worker.network.firewall.namespace_tables import Ruleset
from swarmnet.worker.network.netlink.netlink import Netlink, attributes
from swarmnet.worker.network.netlink.nft_sets import INET, NftSet

_KEY, _EXPIRATION, _EXPRESSION, _EXPRESSION_DATA, _PACKETS = 1, 5, 7, 2, 2
_PROTOCOL_AND_PORT: Final = struct.Struct("!B3xH2x")


def take_flows(ruleset: Ruleset) -> tuple[list[Counted], int]:
    """Remove the recorded flows, and return them with the number of unrecorded packets. Raise OSError."""
    sets = [NftSet(INET, TABLE_NAME, name) for name in (*FLOW_SETS, SKIPPED)]
    found = {each.name: dict(_read(ruleset.netlink, each)) for each in sets}
    ruleset.commit([message for each in sets for message in each.delete(found[each.name])])
    flows = []
    for name, verdict in FLOW_SETS.items():
        for key, (packets, seen_at) in found[name].items():
            protocol, port = _PROTOCOL_AND_PORT.unpack(key[-_PROTOCOL_AND_PORT.size :])
            flows.append(Counted(key[: -_PROTOCOL_AND_PORT.size], protocol, port, verdict, packets, seen_at))
    return flows, sum(packets for packets, _ in found[SKIPPED].values())


def _read(netlink: Netlink, flows: NftSet) -> Iterator[tuple[bytes, tuple[int, float]]]:
    """Yield each element's key, with its packet count and the Unix time of its last packet."""
    for element in (attributes(memoryview(each)) for each in flows.elements(netlink)):
        if _EXPRESSION in element and _EXPIRATION in element:
            counter = attributes(attributes(element[_EXPRESSION])[_EXPRESSION_DATA])
            age_s = FLOW_LIFETIME_S - int.from_bytes(element[_EXPIRATION], "big") / 1000
            yield bytes(element[_KEY][4:]), (int.from_bytes(counter[_PACKETS], "big"), time.time() - age_s)
