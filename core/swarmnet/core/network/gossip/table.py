"""The replicated endpoint table of one network.

Each entry has one owner, the node that hosts the endpoint, and only the owner changes it. Changes carry the
owner's Lamport times and travel as deltas, each with all changes between two times. An owner's entries form a
row, which records the time up to which it is complete. These times are the version vector, which two nodes
compare to find missing deltas.

  delta starts where the row ends    the row advances to the delta's end
  delta starts later                 its entries apply now; the gap is recorded and filled later
  delta starts at 0                  it is the full row: earlier entries that it omits are deleted
  full row in several pieces         earlier entries stay visible until all pieces have arrived

A node that sees a time for its own row that it did not issue, from an earlier boot or a forgery, reissues its
full row with higher times, so the owner always wins. A deleted entry stays as a tombstone for a while; a peer
that is further behind gets the full row. The rows of owners that are down are hidden rather than deleted, so
they return immediately if the owner was wrongly declared dead. A restarted owner must renew its row first.

A row that is forgotten leaves its version behind as a floor, and a restarted node loads the floors that it
saved. Peers may then send the row's history again, so it is not shown until it is complete up to its floor.

This module trusts its input; network.py verifies signatures first.

An owner's deltas are also kept as received (`SignedDeltas`), because their signatures hold only for those
exact bytes. Together they cover the row from time 0. A full row replaces all earlier deltas, and owners send
one now and then to keep the list short.
"""

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.digests import hash_version
from swarmnet.core.network.gossip.limits import (
    MAX_ENTRIES,
    MAX_ENTRIES_PER_OWNER,
    MAX_GAPS,
    MAX_JUMP,
    MAX_OWNERS,
)
from swarmnet.core.network.gossip.wire_ids import handle_number


@dataclass(frozen=True, slots=True)
class Entry:
    """One version of an endpoint, or a tombstone if `endpoint` is None. `time` is a positive Lamport time."""

    owner: str
    endpoint_id: str
    time: int
    endpoint: Endpoint | None = None
    signature: bytes = b""

    @property
    def deleted(self) -> bool:
        return self.endpoint is None


class Delta(NamedTuple):
    """The changes that `owner` made after `since`, up to `until`, and that are still current at `until`.

    A delta with `since` 0 starts the owner's full row. If more pieces follow, the last one ends at `until +
    rest`.
    """

    owner: str
    since: int
    until: int
    entries: tuple[Entry, ...]
    rest: int = 0


class Outcome(Enum):
    STALE = "stale"
    """The delta is already known or exceeds a limit. Nothing changed."""
    APPLIED = "applied"
    """The delta was applied and should be gossiped further."""
    DISPUTED = "disputed"
    """The delta is about this node's own row, but this node did not issue it. Refute it with `reissue`."""


class LamportClock:
    """A Lamport clock. It starts at the wall-clock time in ms, so that it keeps rising across restarts."""

    def __init__(self, start: int) -> None:
        self._time = start

    def tick(self) -> int:
        self._time += 1
        return self._time

    def observe(self, time: int) -> bool:
        """Advance the clock to a received time. Return False, unchanged, if it is implausibly far ahead."""
        if time > self._time + MAX_JUMP:
            return False
        self._time = max(self._time, time)
        return True


class Row:
    """The entries that one node owns in a network's endpoint table, by endpoint id.

    The row is complete up to the Lamport time `known`. When a full row arrives in pieces, `awaited` holds the
    old entries that later pieces may renew, until `known` reaches `full_at`. `unsigned` has the ids of the
    entries that were dropped with their signing key.
    """

    __slots__ = (
        "awaited",
        "changed_at",
        "deleted_at",
        "digest",
        "entries",
        "full_at",
        "gaps",
        "handle",
        "hidden",
        "known",
        "owner",
        "unsigned",
    )

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.handle = handle_number(owner)
        self.known = 0
        self.digest = 0
        self.hidden = False
        self.changed_at = 0.0
        self.entries: dict[str, Entry] = {}
        self.deleted_at: dict[str, float] = {}
        self.gaps: dict[int, int] = {}
        self.awaited: dict[str, Entry] = {}
        self.full_at = 0
        self.unsigned: tuple[str, ...] = ()

    def merge(self, delta: Delta, now: float) -> None:
        if self.unsigned:
            renewed = {entry.endpoint_id for entry in delta.entries}
            self.unsigned = tuple([each for each in self.unsigned if delta.since and each not in renewed])
        if not delta.since:
            self.awaited |= {id_: each for id_, each in self.entries.items() if each.time <= delta.until}
            self.full_at = delta.until + delta.rest
        if delta.since <= self.known:
            if delta.since < self.known or self.gaps:
                self._drop_unlisted(delta)
            self.known = delta.until
            if self.gaps:
                self._close_gaps()
        else:
            self.gaps[delta.since] = delta.until
        for entry in delta.entries:
            self.awaited.pop(entry.endpoint_id, None)
            held = self.entries.get(entry.endpoint_id)
            if held is None or held.time < entry.time:
                self.entries[entry.endpoint_id] = entry
                self.deleted_at.pop(entry.endpoint_id, None)
                if entry.deleted:
                    self.deleted_at[entry.endpoint_id] = now
        if self.is_whole:
            self.awaited.clear()
        self.changed_at = now

    @property
    def is_whole(self) -> bool:
        """False while pieces of a full row are missing."""
        return self.known >= self.full_at

    def newest(self) -> int:
        """Return the highest Lamport time that a delta has named, even one that arrived out of order."""
        return max(self.known, self.full_at, *self.gaps.values())

    def live(self) -> list[Entry]:
        return [
            each
            for held in (self.entries, self.awaited)
            for each in held.values()
            if each.endpoint is not None
        ]

    def reap(self, before: float) -> int:
        """Drop the tombstones created before the given time, and return their number."""
        old = [endpoint_id for endpoint_id, at in self.deleted_at.items() if at < before]
        for endpoint_id in old:
            if self.entries[endpoint_id].time > self.known:
                # a delta that fills a gap may predate the tombstone, so all must be sent again
                self.gaps.clear()
            del self.deleted_at[endpoint_id]
            del self.entries[endpoint_id]
        return len(old)

    def drop_out_of_order(self) -> int:
        """Drop the entries received ahead of a missing delta, and return their count. Peers resend them."""
        ahead = [endpoint_id for endpoint_id, entry in self.entries.items() if entry.time > self.known]
        for endpoint_id in ahead:
            del self.entries[endpoint_id]
            self.deleted_at.pop(endpoint_id, None)
        self.gaps.clear()
        return len(ahead)

    def _drop_unlisted(self, delta: Delta) -> None:
        """Delete the entries whose Lamport time is in the delta's range but that the delta does not list."""
        listed = {entry.endpoint_id for entry in delta.entries}
        lost = [
            endpoint_id
            for endpoint_id, held in self.entries.items()
            if delta.since < held.time <= delta.until and endpoint_id not in listed
        ]
        for endpoint_id in lost:
            del self.entries[endpoint_id]
            self.deleted_at.pop(endpoint_id, None)

    def _close_gaps(self) -> None:
        for since in sorted(self.gaps):
            if since <= self.known:
                self.known = max(self.known, self.gaps.pop(since))


class Table:
    """The endpoint table of one network, with a row for each owner. `me` is this node's id."""

    def __init__(self, me: str, clock: LamportClock) -> None:
        self._me = me
        self._clock = clock
        self._rows: dict[str, Row] = {}
        self._by_handle: dict[int, Row] = {}
        self._size = 0
        self.floors: dict[str, int] = {}
        """The version that each owner's row must reach before it is shown. It is removed once reached."""
        self.digest = 0
        """A digest of the version vector of the rows that are not hidden."""
        self.changes = 0
        """A counter that increases whenever the result of `visible` may have changed."""

    def __iter__(self) -> Iterator[Entry]:
        return (entry for row in self._rows.values() for entry in row.entries.values())

    def __len__(self) -> int:
        return self._size

    def rows(self) -> Iterable[Row]:
        return self._rows.values()

    def row(self, owner: str) -> Row | None:
        return self._rows.get(owner)

    def visible_row(self, handle: int) -> Row | None:
        """Return the row of the owner that has this handle in version vectors, unless it is hidden."""
        row = self._by_handle.get(handle)
        return None if row is None or row.hidden else row

    def known(self, owner: str) -> int:
        row = self._rows.get(owner)
        return row.known if row is not None else 0

    def is_shown(self, owner: str) -> bool:
        """Report whether the owner has a row that is neither hidden nor below its floor."""
        row = self._rows.get(owner)
        return row is not None and not row.hidden and owner not in self.floors

    def is_complete(self, owner: str) -> bool:
        """Report whether `visible` has all of the owner's endpoints, as of the newest version ever shown."""
        row = self._rows.get(owner)
        return (
            row is not None and self.is_shown(owner) and row.known > 0 and row.is_whole and not row.unsigned
        )

    def versions(self) -> dict[str, int]:
        """Return the newest version of each other owner's row that this node has heard of."""
        versions = self.floors.copy()
        for owner, row in self._rows.items():
            if owner != self._me:
                versions[owner] = max(row.newest(), versions.get(owner, 0))
        return versions

    def resume(self, versions: Mapping[str, int]) -> None:
        """Set the floors of a new table to an earlier table's `versions`."""
        for owner, time in versions.items():
            # An owner cannot overtake an implausible time, so any complete row must do.
            self.floors[owner] = time if self._clock.observe(time) else 1

    def publish(self, wanted: Mapping[str, tuple[Endpoint, bytes]], now: float) -> Delta | None:
        """Replace this node's endpoints with `wanted`, by id. Return the delta to gossip, or None if equal.

        The first delta lists all of them, which removes whatever an earlier boot left on other nodes. A node
        without endpoints sends nothing; stale entries that peers report back are then refuted.
        """
        held = self._rows[self._me].entries if self._me in self._rows else {}
        changed = []
        for endpoint_id, (endpoint, signature) in wanted.items():
            old = held.get(endpoint_id)
            if old is None or (old.endpoint, old.signature) != (endpoint, signature):
                changed.append(Entry(self._me, endpoint_id, self._clock.tick(), endpoint, signature))
        for entry in held.values():
            if not entry.deleted and entry.endpoint_id not in wanted:
                changed.append(Entry(self._me, entry.endpoint_id, self._clock.tick()))
        since = self.known(self._me)
        if not changed:
            return None
        return self._put(Delta(self._me, since, changed[-1].time, tuple(changed)), now)

    def reissue(self, now: float) -> Delta:
        """Give this node's endpoints new, higher Lamport times, and return a delta that lists them all."""
        row = self._rows.get(self._me)
        live = [entry for entry in row.entries.values() if not entry.deleted] if row else []
        renewed = [Entry(e.owner, e.endpoint_id, self._clock.tick(), e.endpoint, e.signature) for e in live]
        return self._put(Delta(self._me, 0, self._clock.tick(), tuple(renewed)), now)

    def apply(self, delta: Delta, now: float) -> Outcome:
        row = self._rows.get(delta.owner)
        if row is not None and (delta.until <= row.known or row.gaps.get(delta.since) == delta.until):
            return Outcome.STALE
        if not self._clock.observe(delta.until):
            return Outcome.STALE
        if delta.owner == self._me:
            return Outcome.DISPUTED
        if not self._has_room(row, delta):
            return Outcome.STALE
        self._put(delta, now)
        return Outcome.APPLIED

    def visible(self) -> list[Entry]:
        """Return the live entries of the rows that are shown."""
        return [entry for row in self._rows.values() if self.is_shown(row.owner) for entry in row.live()]

    def hide(self, owner: str, *, hidden: bool) -> bool:
        """Hide or show an owner's row. Return True if that hides an endpoint or shows the row."""
        row = self._rows.get(owner)
        if row is None or row.hidden is hidden:
            return False
        row.hidden = hidden
        self._update_digest(row)
        return not hidden or bool(row.live())

    def raise_floor(self, owner: str) -> None:
        """Put the floor of a hidden row above its newest version."""
        self.floors[owner] = max(self._rows[owner].newest() + 1, self.floors.get(owner, 0))

    def hide_unlisted(self, owner: str, floor: int) -> None:
        """Hide the row of a node that is not a peer, after a delta. `floor` is its floor before that delta.

        A node that rejoins starts with a full row. Until then, its deltas predate its departure.
        """
        row = self._rows[owner]
        if row.full_at < floor:
            self.floors[owner] = max(floor, row.newest() + 1)
        self.hide(owner, hidden=True)

    def reap(self, before: float) -> None:
        """Drop the tombstones created before the given time."""
        for row in self._rows.values():
            if row.deleted_at:
                self._size -= row.reap(before)

    def drop_unless(self, is_valid: Callable[[Endpoint, bytes], bool]) -> bool:
        """Drop other nodes' endpoints whose signature fails `is_valid`. Return True if any were dropped.

        Their owners publish them again once the managers have signed them with the new endpoint signing key.
        Until then the row is incomplete: a node that is down gets no new signatures, but its tasks run on.
        """
        lost = 0
        for row in self._rows.values():
            invalid = [
                entry.endpoint_id
                for entry in row.entries.values()
                if row.owner != self._me and entry.endpoint and not is_valid(entry.endpoint, entry.signature)
            ]
            for endpoint_id in invalid:
                del row.entries[endpoint_id]
            row.unsigned += tuple(invalid)
            self._size -= len(invalid)
            lost += len(invalid) + len(row.awaited)
            row.awaited.clear()
        self.changes += bool(lost)
        return lost > 0

    def forget(self, owners: Iterable[str]) -> bool:
        """Replace these nodes' rows with floors. Return True if that changes the visible endpoints."""
        was_visible = False
        for owner in owners:
            if (row := self._rows.pop(owner, None)) is not None:
                self.floors[owner] = max(row.newest(), self.floors.get(owner, 0))
                self._by_handle.pop(row.handle, None)
                self.digest ^= row.digest
                self.changes += 1
                self._size -= len(row.entries)
                was_visible = was_visible or (not row.hidden and bool(row.live()))
        return was_visible

    def _put(self, delta: Delta, now: float) -> Delta:
        row = self._rows.get(delta.owner)
        if row is None:
            row = self._rows[delta.owner] = Row(delta.owner)
            self._by_handle[row.handle] = row
        size = len(row.entries)
        row.merge(delta, now)
        self._size += len(row.entries) - size
        if row.is_whole and row.known >= self.floors.get(row.owner, 0):
            self.floors.pop(row.owner, None)
        self._update_digest(row)
        return delta

    def _has_room(self, row: Row | None, delta: Delta) -> bool:
        """Report whether a delta fits the table's size limits. May evict out-of-order entries to fit it."""
        more = len(delta.entries)
        if row is None:
            return len(self._rows) < MAX_OWNERS and self._size + more <= MAX_ENTRIES
        if delta.since > row.known and len(row.gaps) >= MAX_GAPS:
            return False
        if delta.since <= row.known and not self._fits(row, more):
            self._size -= row.drop_out_of_order()
            self.changes += 1
        return self._fits(row, more)

    def _fits(self, row: Row, more: int) -> bool:
        return len(row.entries) + more <= MAX_ENTRIES_PER_OWNER and self._size + more <= MAX_ENTRIES

    def _update_digest(self, row: Row) -> None:
        """Replace a changed row's part of the table's digest."""
        self.changes += 1
        self.digest ^= row.digest
        row.digest = hash_version(row.handle, row.known) if row.known and not row.hidden else 0
        self.digest ^= row.digest


class SignedDeltas:
    """One node's signed endpoint table deltas, kept as received: (since, until, encoded delta)."""

    __slots__ = ("_deltas", "unverified")

    def __init__(self) -> None:
        self._deltas: list[tuple[int, int, bytes]] = []
        self.unverified: dict[bytes, bytes] = {}
        """The deltas whose signature has not been checked, each with the owner's key when it arrived."""

    def __len__(self) -> int:
        return len(self._deltas)

    def add(self, since: int, until: int, raw: bytes) -> None:
        if self._deltas and since <= self._deltas[-1][0]:
            self._deltas = [each for each in self._deltas if each[0] < since or each[1] > until]
            kept = {each[2] for each in self._deltas}
            self.unverified = {each: key for each, key in self.unverified.items() if each in kept}
            insort(self._deltas, (since, until, raw))
        else:
            self._deltas.append((since, until, raw))

    def between(self, known: int, end: int) -> list[bytes] | None:
        """Return the encoded deltas from the Lamport time `known` to `end`, or None if one is missing."""
        deltas = []
        for since, until, raw in self._deltas:
            if known < until and known < end:
                if since > known:
                    return None
                deltas.append(raw)
                known = until
        return deltas if known >= end else None
