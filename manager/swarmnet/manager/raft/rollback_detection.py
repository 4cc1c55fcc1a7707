"""Rollback detection: managers remember each other's ages, or disk write counters, and notice a decrease.

A manager restored from a whole-machine snapshot cannot tell that its directory is a copy (anchor.py), and has
lost its later votes and acknowledgements. So each manager sends its age (member.Age) to all peers, first on
each connection and then once a second while it grows. A peer that remembers a greater age ignores the
manager's messages and reminds it of that age. The manager then recovers (promise_recovery.py), which makes
its age greater than any earlier one.

Promises made while none of the currently reachable peers was present cannot be detected.
"""

import math
import os
from collections.abc import Callable, Collection, Mapping
from typing import Final

import structlog

from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import Age
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()

_INTERVAL_S: Final = 1.0
_HARMLESS: Final = frozenset((codec.STALE, codec.INTRODUCTION))


class Ages:
    """The highest write counter (`Age`) seen from each Raft peer, to detect a rollback of its disk.

    Pure; times are monotonic seconds.
    """

    def __init__(self, remembered: Mapping[str, Age]) -> None:
        self.remembered = dict(remembered)
        self._rolled_back: set[str] = set()
        self._last_sent = Age(0, 0, 0, 0)
        self._send_at = self._save_at = -math.inf
        self._changed = False

    def record(self, node_id: str, age: Age) -> None:
        """Record the write counter that a peer reports, or mark the peer as rolled back if it fell."""
        known = self.remembered.get(node_id)
        if known is not None and age.is_before(known):
            self._rolled_back.add(node_id)
        else:
            self._rolled_back.discard(node_id)
            self.remembered[node_id] = age
            self._changed |= age != known

    def reminder(self, node_id: str) -> Age | None:
        """Return the highest write counter seen from a peer whose disk was rolled back, or else None."""
        return self.remembered[node_id] if node_id in self._rolled_back else None

    def retain(self, members: Collection[str]) -> None:
        """Forget the write counters of all peers except `members`, so that a removed manager can rejoin."""
        for node_id in self.remembered.keys() - members:
            del self.remembered[node_id]
            self._rolled_back.discard(node_id)

    def should_send(self, own_age: Age, now: float) -> bool:
        """Report whether to send this manager's write counter to all peers now; if so, record it as sent."""
        if own_age == self._last_sent or (now < self._send_at and own_age.since == self._last_sent.since):
            return False
        self._last_sent, self._send_at = own_age, now + _INTERVAL_S
        return True

    def should_save(self, now: float) -> bool:
        """Report whether to save the peers' write counters in the journal now; if so, mark them saved."""
        if not self._changed or now < self._save_at:
            return False
        self._changed, self._save_at = False, now + _INTERVAL_S
        return True


class AgeExchange:
    """Exchanges disk write counters (`Age`) with Raft peers, to detect a manager restored from a snapshot.

    Runs on the Raft thread. Calls `on_rollback` if this manager's own disk was rolled back.
    """

    def __init__(
        self,
        storage: Storage,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        on_rollback: Callable[[], None],
    ) -> None:
        self._storage = storage
        self._raft = raft
        self._send = send
        self._on_rollback = on_rollback
        self._process = int.from_bytes(os.urandom(8), "little")
        self._ages = Ages(storage.journal.remembered)
        self._connected: set[str] = set()
        self._members: Collection[str] = ()

    @property
    def age(self) -> Age:
        journal = self._storage.journal
        return Age(self._storage.since, journal.written, journal.written_at_start, self._process)

    def connected(self, node_id: str) -> None:
        self._send_age(node_id)
        self._connected.add(node_id)

    def disconnected(self, node_id: str) -> None:
        self._connected.discard(node_id)

    def intercept(self, node_id: str, message: Message) -> bool:
        """Process a peer's message for rollback detection, and report whether Raft must ignore it.

        Raft ignores write counter reports, and most messages of a rolled-back peer until it has recovered.
        """
        if message["type"] == codec.AGE:
            if node_id in self._raft.peers:
                self._compare(node_id, message["age"], message["remembered"])
            return True
        if node_id not in self._connected:
            self._send_age(node_id)  # the age must precede any reply that the peer relies on
        if self._ages.reminder(node_id) is None:
            return False
        if message["type"] == codec.PRE_VOTE_REQUEST:
            self._send_age(node_id)
        return message["type"] not in _HARMLESS or message.get("recalls") is False

    def advance(self, now: float) -> None:
        """Send this manager's write counter to its peers, and save theirs, when each is due."""
        peers = self._raft.peers
        if peers is not self._members:
            self._members = peers
            self._ages.retain(peers)
        if self._ages.should_send(self.age, now):
            for node_id in peers:
                self._send_age(node_id)
        if self._ages.should_save(now):
            self._storage.journal.remember(dict(self._ages.remembered))

    def _send_age(self, node_id: str) -> None:
        remembered = self._ages.reminder(node_id)
        self._send(node_id, {"type": codec.AGE, "age": self.age, "remembered": remembered})

    def _compare(self, node_id: str, age: Age, remembered: Age | None) -> None:
        """Record a peer's write counter. Call `on_rollback` if it `remembered` a higher one of this node."""
        self._ages.record(node_id, age)
        if self._ages.reminder(node_id) is not None:
            self._send_age(node_id)
        if remembered is None or self._storage.copied:
            return
        if self.age.is_before(remembered):
            log.error("this manager's state was rolled back; a peer remembers later writes", by=node_id)
            self._on_rollback()
        else:
            self._send_age(node_id)  # the peer's reminder is outdated
