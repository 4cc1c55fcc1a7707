"""The ids of requests that were applied, so that a command that comes again has no second effect.

Every snapshot holds them all, and one is taken every few thousand writes: if it encoded them anew, that would
cost more than the writes. So it is done once, as they come in, for many at a time.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from swarmnet.api.v1 import store_pb2 as store

REMEMBERED: Final = 100_000
"""How many ids are remembered. While managers make as many writes as they can, an id is forgotten after some
15 s, otherwise after hours."""
BLOCK: Final = 1000
_UNKNOWN: Final = (0, b"")


class AppliedRequests:
    """The ids of up to `limit` requests, at least a BLOCK, each with its Raft index and its call's digest."""

    def __init__(self, limit: int = REMEMBERED) -> None:
        self._limit = limit
        self._applied: OrderedDict[str, tuple[int, bytes]] = OrderedDict()
        self._unblocked = 0
        """How many of the oldest ids are left of a block whose other ids are forgotten."""
        self._blocks: deque[bytes] = deque()
        self._newest: list[tuple[str, tuple[int, bytes]]] = []

    def index_of(self, request_id: str) -> int:
        """The Raft index of the request's command; 0 if it was not applied, or is forgotten."""
        return self._applied.get(request_id, _UNKNOWN)[0]

    def digest_of(self, request_id: str) -> bytes:
        """The digest of the request's call; empty if it is not known, or its command had none."""
        return self._applied.get(request_id, _UNKNOWN)[1]

    def add(self, request_id: str, index: int, digest: bytes = b"") -> None:
        """Remembers a request that is not there yet."""
        entry = self._applied[request_id] = (index, digest)
        self._newest.append((request_id, entry))
        if len(self._newest) == BLOCK:
            self._blocks.append(_encoded(self._newest))
            self._newest = []
        if len(self._applied) > self._limit:
            self._forget_one()

    def freeze(self) -> Callable[[], list[bytes]]:
        """A cheap copy; calling it, on any thread, returns the parts of an encoded Snapshot that has them."""
        oldest = list(islice(self._applied.items(), self._unblocked))
        blocks, newest = list(self._blocks), list(self._newest)
        return lambda: [_encoded(oldest), *blocks, _encoded(newest)]

    def _forget_one(self) -> None:
        self._applied.popitem(last=False)
        if self._unblocked == 0:
            self._blocks.popleft()
            self._unblocked = BLOCK
        self._unblocked -= 1


def _encoded(requests: Iterable[tuple[str, tuple[int, bytes]]]) -> bytes:
    snapshot = store.Snapshot()
    for id_, (index, digest) in requests:
        snapshot.requests.add(request_id=id_, index=index, digest=digest)
    return snapshot.SerializeToString()
