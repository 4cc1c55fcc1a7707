"""Digests with which a manager compares a worker's endpoints on a network with those that it expects.

Endpoints are hashed into buckets by id. The manager sends a digest for each bucket, and the worker lists only
the buckets that differ, so the answer grows with the differences and not with the network.
"""

from collections.abc import Container, Iterator
from hashlib import blake2s
from typing import NamedTuple
from zlib import crc32

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.ids import NO_SERVICE, service_mark
from swarmnet.core.network.dns.names import Zone


class Known(NamedTuple):
    """An endpoint as a node knows it, or should. The fields are those of KnownEndpoint."""

    id: str
    node_id: str
    use: dispatcher.EndpointUse.ValueType
    names: tuple[str, ...]

    def digest(self) -> int:
        """Return a 32-bit hash. The digest of a bucket is the XOR of its endpoints' hashes."""
        text = "\n".join((self.id, self.node_id, str(self.use), *self.names))
        return int.from_bytes(blake2s(text.encode(), digest_size=4).digest(), "big")


def can_be_renamed(endpoint_id: str) -> bool:
    """Report whether an endpoint's names must be compared too. Only an attachment's names can change."""
    return service_mark(endpoint_id) == NO_SERVICE


def bucket_of(endpoint_id: str, count: int) -> int:
    return crc32(endpoint_id.encode()) % count


def differences(
    zone: Zone, expected: dispatcher.EndpointDigests, doubted: Container[str] = ()
) -> dispatcher.EndpointDifferences:
    """Return the buckets in which the zone's endpoints differ from the expected ones, with their contents.

    The endpoints of `doubted` nodes count as fallbacks, because a missed ping takes them out of balancing.
    """
    rest = list(expected.buckets)
    known = [(bucket_of(each.id, len(rest)), each) for each in _known_in(zone, doubted)]
    for bucket, each in known:
        rest[bucket] ^= each.digest()
    return dispatcher.EndpointDifferences(
        network_id=expected.network_id,
        buckets=[bucket for bucket, digest in enumerate(rest) if digest],
        endpoints=[dispatcher.KnownEndpoint(**each._asdict()) for bucket, each in known if rest[bucket]],
    )


def _known_in(zone: Zone, doubted: Container[str]) -> Iterator[Known]:
    for members in zone.members.values():
        silent = {each.id for each in members.unconfirmed} if members.silent is None else members.silent
        for each in members.confirmed + members.unconfirmed:
            is_fallback = each.id in silent or each.node_id in doubted
            serving = dispatcher.ENDPOINT_USE_FALLBACK if is_fallback else dispatcher.ENDPOINT_USE_SERVING
            use = serving if each.serving else dispatcher.ENDPOINT_USE_IDLE
            yield Known(each.id, each.node_id, use, each.names if can_be_renamed(each.id) else ())
