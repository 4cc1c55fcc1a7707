"""The ids of applied requests, kept so that a repeated command is not applied twice.

Every snapshot contains all ids, and one is taken every few thousand writes. Encoding the ids each time would
cost more than the writes, so they are encoded once, in blocks, as they arrive.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from swarmnet.api.v1 import store_pb2 as store

REMEMBERED: Final = 100_000
"""The number of ids kept: about 15 s of writes at the maximum rate, and usually hours."""
BLOCK: Final = 1000
_UNKNOWN: Final = (0, b"")


class AppliedRequests:
    """The last `limit` request ids, each with its Raft index and call digest. `limit` is at least BLOCK."""

    def __init__(self, limit: int = REMEMBERED) -> None:
        self._limit = limit
        self._applied: OrderedDict[str, tuple[int, bytes]] = OrderedDict()
        self._unblocked = 0
        """The number of oldest ids whose encoded block was dropped, and which `freeze` must encode again."""
        self._blocks: deque[bytes] = deque()
        self._newest: list[tuple[str, tuple[int, bytes]]] = []

    def index_of(self, request_id: str) -> int:
        """Return the Raft index at which the request was applied, or 0 if its id is unknown."""
        return self._applied.get(request_id, _UNKNOWN)[0]

    def digest_of(self, request_id: str) -> bytes:
        """Return the hash of the API call applied under this request id, or b"" if none is recorded."""
        return self._applied.get(request_id, _UNKNOWN)[1]

    def add(self, request_id: str, index: int, digest: bytes = b"") -> None:
        """Record a new request id, and evict the oldest one if over the limit."""
        entry = self._applied[request_id] = (index, digest)
        self._newest.append((request_id, entry))
        if len(self._newest) == BLOCK:
            self._blocks.append(_encoded(self._newest))
            self._newest = []
        if len(self._applied) > self._limit:
            self._evict_oldest()

    def freeze(self) -> Callable[[], list[bytes]]:
        """Take a cheap copy, and return a function that encodes it as Snapshot parts on any thread."""
        oldest = list(islice(self._applied.items(), self._unblocked))
        blocks, newest = list(self._blocks), list(self._newest)
        return lambda: [_encoded(oldest), *blocks, _encoded(newest)]

    def _evict_oldest(self) -> None:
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
