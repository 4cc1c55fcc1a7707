"""What Raft sends, to whom and when: in order, and with the journal on disk before the first promise.

New entries go at once to the followers that a commit needs: a majority is enough. Those beyond it take in
what several writes brought at once, and answer once: all have less to do. Paxos has that as an optimization
named "thrifty" (Moraru et al., There Is More Consensus in Egalitarian Parliaments, SOSP 2013).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.guard import Message, Position, is_promise
from swarmnet.manager.raft.results import EngineEvents
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.transport import codec

Messages = list[tuple[str, raft.RaftMessage]]
_Waiting = tuple[str, raft.RaftMessage, bool]

_TELL_COMMIT_S: Final = 0.005


class Outbox:
    """`sync` makes durable what messages may promise; it is called only if there is a promise."""

    def __init__(self, events: EngineEvents, sync: Callable[[], None]) -> None:
        self._events = events
        self._sync = sync
        self._waiting: list[_Waiting] = []
        self._held: dict[str, list[_Waiting]] = {}
        self._last: tuple[int, Message, raft.RaftMessage] | None = None

    def add(self, node_id: str, message: Message, term: int) -> None:
        """After all that is held for that manager."""
        self._waiting += self._held.pop(node_id, [])
        self._waiting.append(self._encoded(node_id, message, term))

    def hold(self, node_id: str, message: Message, term: int) -> None:
        """To be sent with the next message that is not held, or when it is released."""
        self._held.setdefault(node_id, []).append(self._encoded(node_id, message, term))

    def release(self) -> list[str]:
        """Whom something was held for."""
        held, self._held = self._held, {}
        for messages in held.values():
            self._waiting += messages
        return list(held)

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

    def _encoded(self, node_id: str, message: Message, term: int) -> _Waiting:
        """A message that says the same as the one before it, to another manager, is encoded once."""
        if self._last is None or self._last[0] != term or self._last[1] != message:
            self._last = (term, message, codec.encode(message, term))
        return node_id, self._last[2], is_promise(message)

    def _send(self, messages: Messages) -> None:
        if messages:
            self._events.transmit(messages)


class Majority:
    """The followers that answer soonest; the others are spared for `spared_s`.

    Times are seconds of any monotonic clock.
    """

    def __init__(self, spared_s: float) -> None:
        self._spared_s = spared_s
        self.spared_until = math.inf
        """When those that were spared are to be told; infinite if nobody was."""
        self._connected: set[str] = set()
        self._needed: list[str] = []
        self._takes_s: dict[str, float] = {}
        self._term = 0
        self._awaited: dict[str, tuple[int, float]] = {}
        """Follower -> up to which entry it was told in this term, and when."""

    def connected(self, node_id: str) -> None:
        self._connected.add(node_id)

    def disconnected(self, node_id: str) -> None:
        self._connected.discard(node_id)
        self._takes_s.pop(node_id, None)
        self._awaited.pop(node_id, None)

    def choose(self, followers: Collection[str], term: int, now: float) -> None:
        """A needed one loses its place only to one that answers in half the time."""
        if term != self._term:
            self._term = term
            self._awaited.clear()
        there = sorted(
            (self._expected_s(follower, now) * (1 if follower in self._needed else 2), follower)
            for follower in followers
            if follower in self._connected
        )
        self._needed = [each for _, each in there[: (len(followers) + 1) // 2]]

    def needs(self, node_id: str) -> bool:
        return node_id in self._needed

    def spare(self, now: float) -> None:
        """One that is not needed was not told of new entries."""
        self.spared_until = min(self.spared_until, now + self._spared_s)

    def spares_no_longer(self, now: float) -> bool:
        """Whether it is time to tell those that were spared; True once."""
        if now < self.spared_until:
            return False
        self.spared_until = math.inf
        return True

    def acknowledged(self, node_id: str, index: int, now: float) -> None:
        """Called when the follower was sent the entries up to `index`."""
        self._awaited.setdefault(node_id, (index, now))

    def answered(self, node_id: str, next_index: int, now: float) -> None:
        """It has all before `next_index`."""
        index, since = self._awaited.get(node_id, (next_index, now))
        if index < next_index:
            del self._awaited[node_id]
            self._takes_s[node_id] = (self._takes_s.get(node_id, now - since) + now - since) / 2

    def _expected_s(self, node_id: str, now: float) -> float:
        _, since = self._awaited.get(node_id, (0, now))
        return max(self._takes_s.get(node_id, 0.0), now - since)


class Replication:
    """New entries are sent at once. A new commit index waits for a moment: under load it goes with the next
    entry, at no cost. Times are seconds of any monotonic clock."""

    def __init__(self) -> None:
        self._sent_last = self._sent_committed = 0
        self.due_at = math.inf

    def is_due(self, journal: Journal, now: float) -> bool:
        """Whether the next tick sends something."""
        return journal.last.index != self._sent_last or now >= self.due_at

    def sent(self, journal: Journal, position: Position) -> None:
        """The tick has sent everything up to here."""
        self._sent_last, self._sent_committed = journal.last.index, position.commit_index
        self.due_at = math.inf

    def look(self, position: Position, now: float) -> None:
        """The tick has sent nothing: something may have been committed since."""
        if self.due_at == math.inf and position.commit_index != self._sent_committed:
            self.due_at = now + _TELL_COMMIT_S
