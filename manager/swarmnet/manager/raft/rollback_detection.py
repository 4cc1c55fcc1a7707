"""How far managers are, as the others remember it: none goes back in time unnoticed.

When the snapshot of a whole machine is put back, its manager takes the directory for its own (anchor.py), and
has forgotten its votes and acknowledgements since. The others know better. Each manager says its age to all
others, first of all on each connection, and then once a second while it grows. The word of one that is
younger than another remembers counts for nothing there. It is reminded, and asks what it lacks
(promise_recovery.py); then it is older than ever.

What a manager promised while none of those that it meets now was there, none of them can know.
"""

from __future__ import annotations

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

_PAUSE_S: Final = 1.0
_HARMLESS: Final = frozenset((codec.STALE, codec.INTRODUCTION))


class Ages:
    """One manager's memory of the others. Pure: times are seconds of any monotonic clock."""

    def __init__(self, remembered: Mapping[str, Age]) -> None:
        self.remembered = dict(remembered)
        self._behind: set[str] = set()
        self._last_sent = Age(0, 0, 0, 0)
        self._say_at = self._keep_at = -math.inf
        self._has_news = False

    def hear(self, node_id: str, age: Age) -> None:
        """Take the age that the manager gives of itself."""
        known = self.remembered.get(node_id)
        if known is not None and age.is_before(known):
            self._behind.add(node_id)
        else:
            self._behind.discard(node_id)
            self.remembered[node_id] = age
            self._has_news |= age != known

    def reminder(self, node_id: str) -> Age | None:
        """How far that one was, if it went back: its word does not count until it is older than that."""
        return self.remembered[node_id] if node_id in self._behind else None

    def forget_but(self, members: Collection[str]) -> None:
        """Who is removed and joins again begins anew."""
        for node_id in self.remembered.keys() - members:
            del self.remembered[node_id]
            self._behind.discard(node_id)

    def is_to_be_said(self, own_age: Age, now: float) -> bool:
        """Whether to tell all others now; True once."""
        if own_age == self._last_sent or (now < self._say_at and own_age.since == self._last_sent.since):
            return False
        self._last_sent, self._say_at = own_age, now + _PAUSE_S
        return True

    def is_to_be_kept(self, now: float) -> bool:
        """Whether to have `remembered` on disk with whatever is written next; True once."""
        if not self._has_news or now < self._keep_at:
            return False
        self._has_news, self._keep_at = False, now + _PAUSE_S
        return True


class AgeExchange:
    """On the engine's thread. `went_back` is called when others know that this manager had promised more."""

    def __init__(
        self,
        storage: Storage,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        went_back: Callable[[], None],
    ) -> None:
        self._storage = storage
        self._raft = raft
        self._send = send
        self._went_back = went_back
        self._process = int.from_bytes(os.urandom(8), "little")
        self._ages = Ages(storage.journal.remembered)
        self._connected: set[str] = set()
        self._members: Collection[str] = ()

    @property
    def age(self) -> Age:
        journal = self._storage.journal
        return Age(self._storage.since, journal.written, journal.written_at_start, self._process)

    def remembers_more(self, node_id: str, than: Age) -> bool:
        """Whether that manager, if it were `than`, went back in time."""
        known = self._ages.remembered.get(node_id)
        return known is not None and than.is_before(known)

    def connected(self, node_id: str) -> None:
        self._say_to(node_id)
        self._connected.add(node_id)

    def disconnected(self, node_id: str) -> None:
        self._connected.discard(node_id)

    def dismisses(self, node_id: str, message: Message) -> bool:
        """Whether a message is not to be acted on: it was for the witness, or its sender went back in time
        and does not know that yet."""
        if message["type"] == codec.AGE:
            if node_id in self._raft.peers:
                self._compare(node_id, message["age"], message["remembered"])
            return True
        if node_id not in self._connected:
            self._say_to(node_id)  # before an answer that it may count on
        if self._ages.reminder(node_id) is None:
            return False
        if message["type"] == codec.PRE_VOTE_REQUEST:
            self._say_to(node_id)
        return message["type"] not in _HARMLESS or message.get("recalls") is False

    def go_on(self, now: float) -> None:
        """Say and keep what is new, if it is time."""
        peers = self._raft.peers
        if peers is not self._members:
            self._members = peers
            self._ages.forget_but(peers)
        if self._ages.is_to_be_said(self.age, now):
            for node_id in peers:
                self._say_to(node_id)
        if self._ages.is_to_be_kept(now):
            self._storage.journal.remember(dict(self._ages.remembered))

    def _say_to(self, node_id: str) -> None:
        remembered = self._ages.reminder(node_id)
        self._send(node_id, {"type": codec.AGE, "age": self.age, "remembered": remembered})

    def _compare(self, node_id: str, age: Age, remembered: Age | None) -> None:
        """Another one says how far it is, and perhaps that this one was further."""
        self._ages.hear(node_id, age)
        if self._ages.reminder(node_id) is not None:
            self._say_to(node_id)
        if remembered is None or self._storage.copied:
            return
        if self.age.is_before(remembered):
            log.error("this manager went back in time: it had promised more than it knows of", by=node_id)
            self._went_back()
        else:
            self._say_to(node_id)  # it has heard something late
