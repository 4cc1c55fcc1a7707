"""Readings of one namespace's conntrack table: its entries, its drops and a sample of its flows.

They block, and their cost does not follow the number of entries. Constants are from
linux/netfilter/nfnetlink_conntrack.h.
"""

from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import (
    NETLINK_NETFILTER,
    Netlink,
    address_text,
    attributes,
)

_GET_CPU_STATISTICS: Final = 1 << 8 | 4
_INSERT_FAILED, _DROP, _EARLY_DROP = 9, 10, 11
_SAMPLE: Final = 500
"""Enough to tell shares apart that differ by a tenth of the table."""


class SampledFlow(NamedTuple):
    """A flow to `port` (0 if its protocol has none) of `destination`, which `answerer` serves."""

    source: str
    destination: str
    answerer: str
    protocol: int
    port: int


def count_drops() -> int:
    """Return how many packets or flows the calling thread's namespace has lost for lack of entries."""
    with closing(Netlink(NETLINK_NETFILTER)) as netlink:
        cpus = [attributes(each[4:]) for each in netlink.dump(_GET_CPU_STATISTICS, conntrack.header(0))]
    dropped, evicted, clashed = (
        sum(int.from_bytes(each.get(kind, b""), "big") for each in cpus)
        for kind in (_DROP, _EARLY_DROP, _INSERT_FAILED)
    )
    return dropped - clashed + evicted  # two packets that race for one entry count as a drop too


def sample_flows() -> list[SampledFlow]:
    """Return a random sample of the flows of the calling thread's namespace.

    A dump is in the order of a keyed hash, so its start is such a sample.
    """
    return list(map(_flow, islice(conntrack.walk(), _SAMPLE)))


def _flow(body: memoryview) -> SampledFlow:
    entry = attributes(body[4:])
    original, reply = attributes(entry[conntrack.ORIGINAL]), attributes(entry[conntrack.REPLY])
    transport = attributes(original[conntrack.PROTOCOL])
    port = int.from_bytes(transport.get(conntrack.DESTINATION_PORT, b""), "big")
    (source, destination), (answerer, _) = _addresses(original), _addresses(reply)
    return SampledFlow(source, destination, answerer, transport[conntrack.NUMBER][0], port)


def _addresses(tuple_: dict[int, memoryview]) -> list[str]:
    """Return a tuple's source and destination, of either IP version."""
    found = attributes(tuple_[conntrack.ADDRESSES])
    return [address_text(bytes(found[kind])) for kind in sorted(found)]
