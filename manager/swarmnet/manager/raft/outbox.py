"""Ordering and timing of outgoing Raft messages.

Messages leave in order, and the journal is synced before the first vote or acknowledgement. New entries go
immediately only to as many followers as a quorum needs. The others receive several writes in one batch and
reply once, which saves work on both sides. Paxos calls this optimization "thrifty" (Moraru et al., There Is
More Consensus in Egalitarian Parliaments, SOSP 2013).
"""

import math
from collections.abc import Callable, Collection
from typing import Final

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.entries import Entry
from swarmnet.manager.raft.guard import Message, Position, is_promise
from swarmnet.manager.raft.results import EngineEvents
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.transport import codec

Messages = list[tuple[str, raft.RaftMessage]]
_Waiting = tuple[str, raft.RaftMessage, bool]

_MERGED_BYTES: Final = 256 * 1024
"""The size up to which deferred appends are merged, far below the transport's frame limit."""


class _Deferred:
    """A deferred append, which absorbs the appends that continue it, so the follower handles only one."""

    def __init__(self, message: Message, term: int) -> None:
        self._entries: list[Entry] = list(message["entries"])
        self._size_bytes = sum(len(each[0]) for each in self._entries)
        self.message: Message = {**message, "entries": self._entries}
        self.term = term

    def absorb(self, later: _Deferred) -> bool:
        """Add the entries and commit index of `later`. Return False if it does not follow directly or fit."""
        follows = later.term == self.term and later.message["prevLogIdx"] == self._entries[-1][1]
        if not follows or self._size_bytes + later._size_bytes > _MERGED_BYTES:
            return False
        self._entries.extend(later._entries)
        self._size_bytes += later._size_bytes
        self.message["commit_index"] = later.message["commit_index"]
        return True


class Outbox:
    """The queue of outgoing Raft messages. `sync` is called before the first that needs a durable log."""

    def __init__(self, events: EngineEvents, sync: Callable[[], None]) -> None:
        self._events = events
        self._sync = sync
        self._waiting: list[_Waiting] = []
        self._held: dict[str, list[_Deferred]] = {}
        self._last: tuple[int, Message, raft.RaftMessage] | None = None

    def add(self, node_id: str, message: Message, term: int) -> None:
        """Queue a message, after any deferred messages to the same peer."""
        self._release_to(node_id)
        self._waiting.append(self._encoded(node_id, message, term))

    def hold(self, node_id: str, message: Message, term: int) -> None:
        """Defer an append with entries until `release`, or until the next `add` for the same peer."""
        held, deferred = self._held.setdefault(node_id, []), _Deferred(message, term)
        if not held or not held[-1].absorb(deferred):
            held.append(deferred)

    def release(self) -> list[str]:
        """Queue all deferred Raft messages for sending, and return their recipients' node ids."""
        node_ids = list(self._held)
        for node_id in node_ids:
            self._release_to(node_id)
        return node_ids

    def flush(self) -> None:
        if not self._waiting:
            return
        waiting, self._waiting, self._last = self._waiting, [], None
        ready: Messages = []
        synced = False
        for node_id, message, promise in waiting:
            if promise and not synced:
                self._send(ready)
                ready = []
                self._sync()
                synced = True
            ready.append((node_id, message))
        self._send(ready)

    def _release_to(self, node_id: str) -> None:
        for each in self._held.pop(node_id, []):
            self._waiting.append(self._encoded(node_id, each.message, each.term))

    def _encoded(self, node_id: str, message: Message, term: int) -> _Waiting:
        """Encode a message, reusing the previous encoding if the same message goes to another peer."""
        if self._last is None or self._last[0] != term or self._last[1] != message:
            self._last = (term, message, codec.encode(message, term))
        return node_id, self._last[2], is_promise(message)

    def _send(self, messages: Messages) -> None:
        if messages:
            self._events.transmit(messages)


class ThriftyQuorum:
    """Selects the fastest followers that make up a quorum, which get Raft appends immediately.

    Appends to the others are deferred by `defer_s`. Times are monotonic seconds.
    """

    def __init__(self, defer_s: float) -> None:
        self._defer_s = defer_s
        self.deferred_until = math.inf
        """The time at which deferred appends are due; infinite if there are none."""
        self._connected: set[str] = set()
        self._needed: list[str] = []
        self._latency_s: dict[str, float] = {}
        self._term = 0
        self._awaited: dict[str, tuple[int, float]] = {}
        """For each follower, the last index of its oldest unanswered append in this term, and the send time.
        """

    def connected(self, node_id: str) -> None:
        self._connected.add(node_id)

    def disconnected(self, node_id: str) -> None:
        self._connected.discard(node_id)
        self._latency_s.pop(node_id, None)
        self._awaited.pop(node_id, None)

    def choose(self, followers: Collection[str], term: int, now: float) -> None:
        """Choose the followers for the quorum. A chosen one is replaced only by one that is twice as fast."""
        if term != self._term:
            self._term = term
            self._awaited.clear()
        ranked = sorted(
            (self._expected_s(follower, now) * (1 if follower in self._needed else 2), follower)
            for follower in followers
            if follower in self._connected
        )
        self._needed = [each for _, each in ranked[: (len(followers) + 1) // 2]]

    def needs(self, node_id: str) -> bool:
        return node_id in self._needed

    def note_deferred(self, now: float) -> None:
        """Record that an append was deferred, and start the deferral timer if it is not running."""
        self.deferred_until = min(self.deferred_until, now + self._defer_s)

    def deferral_expired(self, now: float) -> bool:
        """Report whether the deferred appends are due, and reset the timer if so."""
        if now < self.deferred_until:
            return False
        self.deferred_until = math.inf
        return True

    def record_sent(self, node_id: str, index: int, now: float) -> None:
        """Record that the entries up to `index` were sent to a follower."""
        self._awaited.setdefault(node_id, (index, now))

    def record_reply(self, node_id: str, next_index: int, now: float) -> None:
        """Record that a follower has all entries before `next_index`, and update its average latency."""
        index, since = self._awaited.get(node_id, (next_index, now))
        if index < next_index:
            del self._awaited[node_id]
            self._latency_s[node_id] = (self._latency_s.get(node_id, now - since) + now - since) / 2

    def _expected_s(self, node_id: str, now: float) -> float:
        _, since = self._awaited.get(node_id, (0, now))
        return max(self._latency_s.get(node_id, 0.0), now - since)


class Replication:
    """Decides when the leader sends appends. Times are monotonic seconds.

    New entries are sent immediately. A new commit index waits for `delay_s`, because under load it can go
    with the next entry.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._sent_last = self._sent_committed = 0
        self.due_at = math.inf

    def is_due(self, journal: Journal, now: float) -> bool:
        """Report whether the next tick must send appends."""
        return journal.last.index != self._sent_last or now >= self.due_at

    def sent(self, journal: Journal, position: Position) -> None:
        """Record that the leader has sent all Raft log entries and its commit index to the followers."""
        self._sent_last, self._sent_committed = journal.last.index, position.commit_index
        self.due_at = math.inf

    def note_commit(self, position: Position, now: float) -> None:
        """Schedule an append if the commit index has advanced since the last one."""
        if self.due_at == math.inf and position.commit_index != self._sent_committed:
            self.due_at = now + self._delay_s
