"""Raft's write-ahead log: entries, the current term and the vote.

Changes are buffered in memory until `sync` makes them durable as one frame; no peer may learn of a change
before that. Entries covered by a durable snapshot leave memory immediately, and leave the disk in whole
segments.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.manager.raft import entries, member
from swarmnet.manager.raft.entries import FIRST_ENTRY, FIRST_INDEX, Entry
from swarmnet.manager.raft.member import Age, LogEnd, Member, age_message, age_of
from swarmnet.manager.raft.storage.disk import Disk, damaged
from swarmnet.manager.raft.storage.seal import DataKey, DataKeys
from swarmnet.manager.raft.storage.segments import Layout, Priority, Segments

LAYOUT: Final = Layout(cleanup_bytes=2 * 1024 * 1024)
_RECORD_OVERHEAD_BYTES: Final = 64
_HOW_TO_FREE: Final = (
    ": see `swarmnet status`. Removing or scaling down services, draining nodes, `exec`, `volume rm` and "
    "`image prune` still work"
)
_IN_SNAPSHOT: Final = 2
"""After compaction, the log's first two entries come from the snapshot: its last entry and the one before."""
assert LAYOUT.frame_bytes // 2 > MAX_COMMAND_BYTES + _RECORD_OVERHEAD_BYTES


class Journal:
    """The Raft log, in memory and on disk. Not thread-safe. If `sync` raises OSError, stop the process.

    `entries` is never empty. `term` and `vote` may not be durable yet. `base` holds the members as of the
    first entry.
    """

    def __init__(self, disk: Disk, folder: Path, segments: Segments, layout: Layout) -> None:
        self.entries: list[Entry] = []
        self._changes: list[Entry] = []  # the membership changes among the entries
        self.term = 0
        self.vote: str | None = None
        self.commit_index = FIRST_INDEX
        self.size_bytes = 0
        self.base: dict[str, Member] = {}
        self.joined_at = LogEnd(0, 0)
        self.remembered: Mapping[str, Age] = {}
        self._disk = disk
        self._folder = folder
        self._segments = segments
        self._frame_bytes = layout.frame_bytes // 2
        self._pending: list[Entry | raft.RaftJournalRecord] = []
        self._unsynced_bytes = 0
        self._claimed_bytes = 0
        self._dirty = False
        self._shortened = False
        self._remembered_changed = False
        self._next_index = segments.first_index
        self._restarted_after: int | None = None

    @classmethod
    def create(
        cls,
        disk: Disk,
        folder: Path,
        keys: DataKeys,
        members: Iterable[Member],
        layout: Layout = LAYOUT,
        *,
        joined_at: LogEnd | None = None,
    ) -> Journal:
        """Durably create a Raft log. A joining manager passes the position of the entry that added it."""
        first = raft.RaftJournalRecord(entry=entries.to_proto(FIRST_ENTRY))
        head = raft.RaftJournalFrame(
            commit_index=FIRST_INDEX, members=member.to_proto(members), records=[first]
        )
        if joined_at is not None:
            head.term = joined_at.term
            head.joined_at.CopyFrom(member.end_message(joined_at))
        journal = cls(disk, folder, Segments.create(disk, folder, keys, head, layout), layout)
        journal._replay(folder, head)
        return journal

    @classmethod
    def open(
        cls,
        disk: Disk,
        folder: Path,
        keys: DataKeys,
        snapshot: raft.RaftSnapshot | None,
        layout: Layout = LAYOUT,
    ) -> Journal:
        """Load the log as last synced, starting at the end of the durable `snapshot`.

        Raise Internal if the log is missing, damaged, encrypted with another key, or starts after the
        snapshot.
        """
        segments, frames = Segments.open(disk, folder, keys, layout)
        journal = cls(disk, folder, segments, layout)
        for path, frame in frames:
            journal._replay(path, frame)
        journal._start_from(snapshot)
        journal.commit_index = min(journal.commit_index, journal.last.index)
        journal.sync()
        return journal

    @property
    def first(self) -> Entry:
        return self.entries[0]

    @property
    def last(self) -> Entry:
        return self.entries[-1]

    @property
    def end(self) -> LogEnd:
        return LogEnd(self.last.term, self.last.index)

    @property
    def complete(self) -> bool:
        """True if the Raft log has caught up to the entry at which this manager joined or recovered."""
        return self.end.is_at_least(self.joined_at)

    def join_at(self, end: LogEnd) -> None:
        """Set the position that the Raft log must reach before this manager may stand for election."""
        self.joined_at, self._dirty = end, True

    def remember(self, ages: Mapping[str, Age]) -> None:
        """Save the other managers' write counters with the next sync, to detect a rollback of their disks."""
        self.remembered, self._remembered_changed = ages, True

    @property
    def written(self) -> int:
        """A counter of durable writes to the Raft log, by which peers detect a rollback of this disk."""
        return self._segments.written

    @property
    def written_at_start(self) -> int:
        """The Raft log's counter of durable writes, as it was when the log was opened."""
        return self._segments.written_at_start

    @property
    def dirty(self) -> bool:
        """True if there are unsynced changes."""
        return self._dirty

    def sealed_since(self, key: DataKey) -> int | None:
        """Return the log index from which all entries are encrypted with `key` or a newer one; None if
        unused.
        """
        return self._segments.sealed_since(key)

    @property
    def oldest_key(self) -> DataKey:
        """The oldest data key that still encrypts part of the journal."""
        return self._segments.oldest_key

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not hold it."""
        offset = index - self.first.index if self.entries else -1
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None

    def after(self, index: int) -> list[Entry]:
        """Return the entries after `index`."""
        return self.entries[max(0, index + 1 - self.first.index) :]

    def admission_of(self, node_id: str) -> LogEnd:
        """Return the log position of the entry that last added `node_id` to Raft, or else the log's start."""
        for entry in reversed(self.entries):
            change = entries.change_of(entry)
            if change is not None and not change.remove and change.member.node_id == node_id:
                return LogEnd(entry.term, entry.index)
        return LogEnd(self.first.term, self.first.index)

    def members(self, index: int | None = None) -> dict[str, Member]:
        """Return the members as of entry `index`, or as of the end of the log."""
        members = dict(self.base)
        for entry in self._changes:
            if self.first.index < entry.index <= (self.last.index if index is None else index):
                change = entries.change_of(entry)
                assert change is not None
                if change.remove:
                    members.pop(change.member.node_id, None)
                else:
                    members[change.member.node_id] = change.member
        return members

    @property
    def full(self) -> bool:
        """True if the disk has no space for a command of the maximum size."""
        return not self.has_space(min(MAX_COMMAND_BYTES, self._frame_bytes))

    def has_space(self, size_bytes: int, entries: int = 1, priority: Priority = Priority.ORDINARY) -> bool:
        """Report whether entries totalling `size_bytes` fit on the disk besides the reserved space."""
        taken = self._unsynced_bytes + self._claimed_bytes
        return self._segments.has_space(taken + size_bytes + entries * _RECORD_OVERHEAD_BYTES, priority)

    def claim(self, size_bytes: int, priority: Priority = Priority.ORDINARY) -> None:
        """Reserve Raft log space for a command until `release`, or raise ResourceExhausted (disk full)."""
        if not self.has_space(size_bytes, priority=priority):
            free, needed = self._disk.free_bytes(self._folder), self._segments.segment_bytes
            how = _HOW_TO_FREE if priority is not Priority.CLEANUP and len(self.members()) == 1 else ""
            raise ResourceExhausted(
                f"the disk is full: {self._folder} has {free} bytes free, {needed} are needed",
                hint=f"Free space there{how}. Writes resume automatically; no data is lost.",
            )
        self._claimed_bytes += size_bytes + _RECORD_OVERHEAD_BYTES

    def release(self) -> None:
        """Release all space reserved by `claim`."""
        self._claimed_bytes = 0

    def append(self, entry: Entry) -> None:
        size = len(entry.command) + _RECORD_OVERHEAD_BYTES
        self._add(entry)
        self._claimed_bytes = max(0, self._claimed_bytes - size)
        self._unsynced_bytes += size
        self._record(entry)

    def truncate(self, index: int) -> None:
        """Drop the entry at `index` and all later ones."""
        offset = index - self.first.index
        if 0 < offset < len(self.entries):
            self._drop_from(offset)
            self._record(raft.RaftJournalRecord(truncate_from=index))

    def trim(self, index: int) -> None:
        """Drop the entries before `index`, which a durable snapshot covers."""
        offset = index - self.first.index
        if 0 < offset < len(self.entries):
            self.base = self.members(index)
            self._set_entries(self.entries[offset:])

    def install(self, snapshot: raft.RaftSnapshot) -> None:
        """Restart the Raft log at a durable snapshot's last two entries, keeping any that directly follow.

        The kept entries may differ from the leader's, but they were acknowledged, so only a leader may
        truncate them.
        """
        previous, last = entries.from_proto(snapshot.previous), entries.from_proto(snapshot.last)
        if self.term_at(last.index) == last.term:
            tail = self.entries[last.index + 1 - self.first.index :]
        elif self._begins_at == last.index + 1:
            tail = self.entries
        else:
            tail = []
            self._record(raft.RaftJournalRecord(restart_after=last.index))
        self.commit_index = max(self.commit_index, last.index)
        self.base = member.from_proto(snapshot.members)
        self._set_entries([previous, last, *tail])

    def set_vote(self, term: int, vote: str | None) -> None:
        self.term, self.vote = term, vote
        self._dirty = True

    def sync(self) -> None:
        """Make all changes durable. Raise OSError on failure."""
        if self._dirty:
            for frame in self._frames():
                self._segments.append(frame)
            self._pending, self._unsynced_bytes, self._dirty = [], 0, False
        if self._shortened:
            self._segments.drop_before(self.first.index + _IN_SNAPSHOT)
            self._shortened = False

    def roll_segment(self) -> bool:
        """Start a segment under the newest data key. Return False if the disk is full; may raise OSError."""
        if not self._segments.has_spare():
            return False
        self._dirty = True
        self.sync()
        return True

    def drop_covered(self) -> None:
        """Delete the segments whose entries are all covered by the durable snapshot."""
        self._shortened = True
        self.sync()

    def close(self) -> None:
        self._segments.close()

    def _record(self, record: Entry | raft.RaftJournalRecord) -> None:
        self._pending.append(record)
        self._dirty = True

    def _set_entries(self, log: list[Entry]) -> None:
        self.entries = log
        self._changes = [each for each in log if each.command[0] == entries.MEMBERSHIP]
        self.size_bytes = sum(len(each.command) for each in log)
        self._shortened = True

    def _add(self, entry: Entry) -> None:
        self.entries.append(entry)
        self.size_bytes += len(entry.command)
        if entry.command[0] == entries.MEMBERSHIP:
            self._changes.append(entry)

    def _drop_from(self, offset: int) -> None:
        self.size_bytes -= sum(len(each.command) for each in self.entries[offset:])
        del self.entries[offset:]
        end = self.last.index if self.entries else 0
        self._changes = [each for each in self._changes if each.index <= end]

    def _frames(self) -> Iterator[raft.RaftJournalFrame]:
        """Yield the pending records as frames of limited size, each of which is synced separately."""
        frame, size = self._frame(), 0
        for record in self._pending:
            if size > self._frame_bytes:
                yield frame
                frame, size = self._frame(), 0
            if isinstance(record, Entry):
                entries.fill(frame.records.add().entry, record)
                size += len(record.command)
            else:
                frame.records.append(record)
            size += _RECORD_OVERHEAD_BYTES
        yield frame

    def _frame(self) -> raft.RaftJournalFrame:
        frame = raft.RaftJournalFrame(term=self.term, vote=self.vote or "", commit_index=self.commit_index)
        if not self.complete:
            frame.joined_at.CopyFrom(member.end_message(self.joined_at))
        if self._remembered_changed:
            self._remembered_changed = False
            for node_id, age in self.remembered.items():
                frame.remembered[node_id].CopyFrom(age_message(age))
        return frame

    def _replay(self, path: Path, frame: raft.RaftJournalFrame) -> None:
        if frame.members:
            self.base = member.from_proto(frame.members)
        self.term, self.vote = frame.term, frame.vote or None
        self.commit_index = frame.commit_index
        if frame.HasField("joined_at"):
            self.joined_at = member.end_of(frame.joined_at)
        if frame.remembered:
            self.remembered = {node_id: age_of(age) for node_id, age in frame.remembered.items()}
        try:
            for record in frame.records:
                self._replay_record(record)
        except ValueError as error:
            raise damaged(path, f"is damaged: {error}") from error

    def _replay_record(self, record: raft.RaftJournalRecord) -> None:
        match record.WhichOneof("record"):
            case "truncate_from":
                self._next_index = record.truncate_from
                if self.entries:
                    self._drop_from(max(0, self._next_index - self.first.index))
            case "restart_after":
                self._restarted_after = record.restart_after
                self._next_index = record.restart_after + 1
                self._drop_from(0)
            case _:
                entry = entries.from_proto(record.entry)
                if self._next_index != entry.index:
                    raise ValueError(f"Raft log has entry {entry.index}, expected entry {self._next_index}")
                self._add(entry)
                self._next_index = entry.index + 1

    def _start_from(self, snapshot: raft.RaftSnapshot | None) -> None:
        """Join the replayed log to the snapshot. A crash may have happened between writing the two."""
        before = self._begins_at - 1 if self._restarted_after is None else self._restarted_after
        self._check_no_gap(before, 0 if snapshot is None else snapshot.last.index)
        if snapshot is None:
            if not self.entries:
                raise damaged(self._folder, "is damaged: it holds no entry")
            return
        if self._restarted_after == snapshot.last.index:
            self.entries.insert(0, entries.from_proto(snapshot.last))
        self.install(snapshot)

    @property
    def _begins_at(self) -> int:
        """The index of the first entry, or of the next entry if the log is empty."""
        return self.entries[0].index if self.entries else self._next_index

    def _check_no_gap(self, start: int, covered: int) -> None:
        if start > covered:
            problem = f"lacks entries {covered + 1} to {start}: its snapshot is missing or too old"
            raise damaged(self._folder, problem)
