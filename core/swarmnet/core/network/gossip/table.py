"""The endpoints of one network: a table that its members keep alike by gossip.

Each entry has one owner, the node on which the task runs, and nobody else changes it. An owner's changes
carry its Lamport times, and travel as deltas: all that it changed between two times. A row remembers up to
which time it knows everything without a gap; these times of all rows are the version vector, by which two
nodes find out who lacks what.

    delta goes on where the row ends      the row ends where the delta does
    delta begins later                    its entries hold already; the gap is remembered, and filled later
    delta begins at 0                     it is the whole: what the row had before, and it has not, is gone
    the same, and more pieces follow      what the row had before is still shown until they are all there

Whoever hears of a time of its own that it did not make (left from an earlier boot, or forged) tells all it
has anew with higher times: the owner has the last word. A deleted entry stays as a tombstone for a while,
for those that know an older time; who knows an even older one is told the whole row. Rows of owners that are
gone are hidden, not deleted: an owner that was wrongly given up has them back at once.

This module believes what it is told; signatures are verified before (network.py).

What an owner has said of its row is also kept as it came (`Originals`): the owner has signed each piece, so
it can only be passed on like that. Together the pieces reach from 0 to where the row ends. A whole takes the
place of all before it. So owners tell the whole now and then, and this stays short.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.digests import mark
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
    """One version of one endpoint; without `endpoint` it is a tombstone. Times are > 0."""

    owner: str
    endpoint_id: str
    time: int
    endpoint: Endpoint | None = None
    signature: bytes = b""

    @property
    def deleted(self) -> bool:
        return self.endpoint is None


class Delta(NamedTuple):
    """All that `owner` changed after `since` and up to `until`, and that holds at `until`. `rest`, in the
    first piece of a whole: how much later the last one ends."""

    owner: str
    since: int
    until: int
    entries: tuple[Entry, ...]
    rest: int = 0


class Outcome(Enum):
    STALE = "stale"
    """Known, or beyond a limit; nothing changed."""
    APPLIED = "applied"
    """Taken over; to be passed on."""
    DISPUTED = "disputed"
    """About this node's own tasks, and not its word: `anew` makes the answer."""


class LamportClock:
    """Higher than every time seen. Starts from the wall clock (ms), so that a restart goes on from above."""

    def __init__(self, start: int) -> None:
        self._time = start

    def tick(self) -> int:
        self._time += 1
        return self._time

    def saw(self, time: int) -> bool:
        """False, with nothing changed, for a time too far ahead to be anybody's clock."""
        if time > self._time + MAX_JUMP:
            return False
        self._time = max(self._time, time)
        return True


class Row:
    """One owner's entries by task. `known`: up to here without a gap; `reaped`: what was deleted up to
    here is not known. `awaited`: earlier entries that the pieces of a whole may yet renew, until `known`
    reaches `whole_at`."""

    __slots__ = (
        "awaited",
        "buried_at",
        "changed_at",
        "entries",
        "gaps",
        "handle",
        "hidden",
        "known",
        "owner",
        "reaped",
        "whole_at",
    )

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.handle = handle_number(owner)
        self.known = 0
        self.reaped = 0
        self.hidden = False
        self.changed_at = 0.0
        self.entries: dict[str, Entry] = {}
        self.buried_at: dict[str, float] = {}
        self.gaps: dict[int, int] = {}
        self.awaited: dict[str, Entry] = {}
        self.whole_at = 0

    def take(self, delta: Delta, now: float) -> None:
        if not delta.since:
            self.awaited = {id_: each for id_, each in self.entries.items() if each.time <= delta.until}
            self.whole_at = delta.until + delta.rest
        if delta.since <= self.known:
            if delta.since < self.known or self.gaps:
                self._take_whole(delta)
            self.known = delta.until
            if not delta.since:
                self.reaped = max(self.reaped, delta.until)
            if self.gaps:
                self._close_gaps()
        else:
            self.gaps[delta.since] = delta.until
        for entry in delta.entries:
            self.awaited.pop(entry.endpoint_id, None)
            held = self.entries.get(entry.endpoint_id)
            if held is None or held.time < entry.time:
                self.entries[entry.endpoint_id] = entry
                self.buried_at.pop(entry.endpoint_id, None)
                if entry.deleted:
                    self.buried_at[entry.endpoint_id] = now
        if self.known >= self.whole_at:
            self.awaited.clear()
        self.changed_at = now

    def live(self) -> list[Entry]:
        return [each for held in (self.entries, self.awaited) for each in held.values() if not each.deleted]

    def since(self, time: int) -> Delta:
        """All that changed after that time, or the whole if that cannot be told any more."""
        if time < self.reaped:
            time = 0
        told = (e for e in self.entries.values() if time < e.time <= self.known)
        return Delta(self.owner, time, self.known, tuple(told))

    def reap(self, before: float) -> int:
        """Forget the tombstones made before that time; how many."""
        old = [endpoint_id for endpoint_id, at in self.buried_at.items() if at < before]
        for endpoint_id in old:
            self.reaped = max(self.reaped, self.entries[endpoint_id].time)
            if self.entries[endpoint_id].time > self.known:
                self.gaps.clear()  # what fills one may be older than the tombstone: all has to come again
            del self.buried_at[endpoint_id]
            del self.entries[endpoint_id]
        return len(old)

    def drop_beyond(self) -> int:
        """Forget what came before its time; how many entries. It will come again."""
        beyond = [endpoint_id for endpoint_id, entry in self.entries.items() if entry.time > self.known]
        for endpoint_id in beyond:
            del self.entries[endpoint_id]
            self.buried_at.pop(endpoint_id, None)
        self.gaps.clear()
        return len(beyond)

    def _take_whole(self, delta: Delta) -> None:
        """What the row has of the delta's time and the delta has not is gone."""
        listed = {entry.endpoint_id for entry in delta.entries}
        lost = [
            endpoint_id
            for endpoint_id, held in self.entries.items()
            if delta.since < held.time <= delta.until and endpoint_id not in listed
        ]
        for endpoint_id in lost:
            del self.entries[endpoint_id]
            self.buried_at.pop(endpoint_id, None)

    def _close_gaps(self) -> None:
        for since in sorted(self.gaps):
            if since <= self.known:
                self.known = max(self.known, self.gaps.pop(since))


class Table:
    """`me` owns what `publish` says; the rest is others'."""

    def __init__(self, me: str, clock: LamportClock) -> None:
        self._me = me
        self._clock = clock
        self._rows: dict[str, Row] = {}
        self._size = 0
        self.digest = 0
        """A digest of what is known of the visible owners."""
        self.changes = 0
        """Another number whenever `visible` may be another one."""

    def __iter__(self) -> Iterator[Entry]:
        return (entry for row in self._rows.values() for entry in row.entries.values())

    def __len__(self) -> int:
        return self._size

    def rows(self) -> Iterable[Row]:
        return self._rows.values()

    def row(self, owner: str) -> Row | None:
        return self._rows.get(owner)

    def known(self, owner: str) -> int:
        row = self._rows.get(owner)
        return row.known if row is not None else 0

    def publish(self, wanted: Mapping[str, tuple[Endpoint, bytes]], now: float) -> Delta | None:
        """Make `wanted` (by task) the whole of this node's own entries; what is new by that. The first time,
        that is the whole: whatever an earlier boot has left with others goes. Who has nothing says nothing;
        if others remember something, that comes back, and is disputed."""
        held = self._rows[self._me].entries if self._me in self._rows else {}
        news = []
        for endpoint_id, (endpoint, signature) in wanted.items():
            old = held.get(endpoint_id)
            if old is None or (old.endpoint, old.signature) != (endpoint, signature):
                news.append(Entry(self._me, endpoint_id, self._clock.tick(), endpoint, signature))
        for entry in held.values():
            if not entry.deleted and entry.endpoint_id not in wanted:
                news.append(Entry(self._me, entry.endpoint_id, self._clock.tick()))
        since = self.known(self._me)
        if not news:
            return None
        return self._put(Delta(self._me, since, news[-1].time, tuple(news)), now)

    def anew(self, now: float) -> Delta:
        """This node's word against a disputed time, which `apply` has seen: all that it has, with new
        times."""
        row = self._rows.get(self._me)
        live = [entry for entry in row.entries.values() if not entry.deleted] if row else []
        said = [Entry(e.owner, e.endpoint_id, self._clock.tick(), e.endpoint, e.signature) for e in live]
        return self._put(Delta(self._me, 0, self._clock.tick(), tuple(said)), now)

    def apply(self, delta: Delta, now: float) -> Outcome:
        row = self._rows.get(delta.owner)
        if row is not None and (delta.until <= row.known or row.gaps.get(delta.since) == delta.until):
            return Outcome.STALE
        if not self._clock.saw(delta.until):
            return Outcome.STALE
        if delta.owner == self._me:
            return Outcome.DISPUTED
        if not self._has_room(row, delta):
            return Outcome.STALE
        self._put(delta, now)
        return Outcome.APPLIED

    def visible(self) -> list[Entry]:
        """Entries that are not deleted, of owners that are not hidden."""
        return [entry for row in self._rows.values() if not row.hidden for entry in row.live()]

    def hide(self, owner: str, *, hidden: bool) -> bool:
        """Hide the entries of an owner that is gone, or show them again. Returns whether it has any."""
        row = self._rows.get(owner)
        if row is None or row.hidden is hidden:
            return False
        self._count(row)
        row.hidden = hidden
        self._count(row)
        return bool(row.live())

    def reap(self, before: float) -> None:
        """Forget the tombstones made before that time."""
        for row in self._rows.values():
            if row.buried_at:
                self._size -= row.reap(before)

    def drop_unless(self, believed: Callable[[Endpoint, bytes], bool]) -> bool:
        """Forget endpoints of others that are believed no more; True if there were any. Whoever still has
        them tells them anew, as soon as the managers have signed them anew."""
        lost = 0
        for row in self._rows.values():
            wrong = [
                entry.endpoint_id
                for entry in row.entries.values()
                if row.owner != self._me and entry.endpoint and not believed(entry.endpoint, entry.signature)
            ]
            for endpoint_id in wrong:
                del row.entries[endpoint_id]
            self._size -= len(wrong)
            lost += len(wrong) + len(row.awaited)
            row.awaited.clear()
        self.changes += bool(lost)
        return lost > 0

    def forget(self, owners: Iterable[str]) -> bool:
        """Drop all of theirs: they are gone for good. True if there was anything to be seen."""
        seen = False
        for owner in owners:
            if (row := self._rows.pop(owner, None)) is not None:
                self._count(row)
                self._size -= len(row.entries)
                seen = seen or (not row.hidden and bool(row.live()))
        return seen

    def _put(self, delta: Delta, now: float) -> Delta:
        row = self._rows.get(delta.owner)
        if row is None:
            row = self._rows[delta.owner] = Row(delta.owner)
        self._count(row)
        size = len(row.entries)
        row.take(delta, now)
        self._size += len(row.entries) - size
        self._count(row)
        return delta

    def _has_room(self, row: Row | None, delta: Delta) -> bool:
        """What goes on where the row ends has priority over what came before its time."""
        more = len(delta.entries)
        if row is None:
            return len(self._rows) < MAX_OWNERS and self._size + more <= MAX_ENTRIES
        if delta.since > row.known and len(row.gaps) >= MAX_GAPS:
            return False
        if delta.since <= row.known and not self._fits(row, more):
            self._size -= row.drop_beyond()
            self.changes += 1
        return self._fits(row, more)

    def _fits(self, row: Row, more: int) -> bool:
        return len(row.entries) + more <= MAX_ENTRIES_PER_OWNER and self._size + more <= MAX_ENTRIES

    def _count(self, row: Row) -> None:
        """Into the digest, or out of it again: before and after each change of the row."""
        self.changes += 1
        if row.known and not row.hidden:
            self.digest ^= mark(row.handle, row.known)


class Originals:
    """The signed deltas of one owner: since, until, and the bytes."""

    __slots__ = ("_deltas",)

    def __init__(self) -> None:
        self._deltas: list[tuple[int, int, bytes]] = []

    def __len__(self) -> int:
        return len(self._deltas)

    def add(self, since: int, until: int, raw: bytes) -> None:
        self._deltas = [each for each in self._deltas if each[0] < since or each[1] > until]
        insort(self._deltas, (since, until, raw))

    def between(self, known: int, end: int) -> list[bytes] | None:
        """What takes somebody from one time to the other; None if that is not all here."""
        deltas = []
        for since, until, raw in self._deltas:
            if known < until and known < end:
                if since > known:
                    return None
                deltas.append(raw)
                known = until
        return deltas if known >= end else None
