"""A manager's Raft directory: data keys, journal, snapshot, and a lock against a second process."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import FailedPrecondition, ResourceExhausted, SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft import member
from swarmnet.manager.raft.entries import NO_OP, Entry, to_proto
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.storage.anchor import (
    has_rebooted,
    invalidate,
    is_copy,
    renew,
    since,
    write_anchor,
)
from swarmnet.manager.raft.storage.disk import REAL_DISK, Disk, Lock, damaged, is_full, remove_unfinished
from swarmnet.manager.raft.storage.journal import LAYOUT, Journal
from swarmnet.manager.raft.storage.seal import (
    DataKeys,
    create_data_keys,
    key_writer,
    load_data_keys,
)
from swarmnet.manager.raft.storage.segments import Layout, Segments
from swarmnet.manager.raft.storage.snapshot import SnapshotFile

LOCK_FILE: Final = "lock"
_FIRST_TERM: Final = 1
_KEYS: Final = "data.keys"
_INDEX_BITS: Final = 32


@dataclass(slots=True)
class Storage:
    """An open Raft directory, locked until `close`. `snapshot` holds the Raft snapshot read at start."""

    keys: DataKeys
    journal: Journal
    snapshots: SnapshotFile
    snapshot: raft.RaftSnapshot | None
    _lock: Lock
    _disk: Disk
    _directory: Path
    since: int = 0
    """The log position at which the manager adopted this directory, as one number (`_adoption_number`)."""
    copied: bool = False
    """True if the directory was copied or rolled back, and may lack promises (promise_recovery.py)."""
    on_change: Callable[[], None] = lambda: None
    """Called when `since` or `copied` changes."""

    def mark_outdated(self) -> None:
        """Mark the directory as outdated, durably, until a recovery has finished."""
        invalidate(self._disk, self._directory)
        self.copied = True
        self.on_change()

    def mark_current(self, term: int) -> None:
        """Mark the Raft directory as up to date as of `term`, and no longer as a copy or rolled back."""
        began = max(self.since, _adoption_number(LogEnd(term, 0)))
        write_anchor(self._disk, self._directory, began)
        self.since, self.copied = began, False
        self.on_change()

    def take_snapshot(self) -> raft.RaftSnapshot | None:
        """Return the snapshot loaded at start and drop the reference, since it may hold secrets deleted
        later.
        """
        taken, self.snapshot = self.snapshot, None
        return taken

    def seal_under(self, kek: SecretBytes) -> SwarmnetError | None:
        """Re-encrypt the data keys with a new key-encryption key. Return an error if the disk is full.

        Raise OSError for any other disk failure, after which the state of the disk is unknown.
        """
        try:
            self.keys.set_writer(key_writer(self._disk, self._directory / _KEYS, kek))
        except OSError as error:
            if not is_full(error):
                raise
            return ResourceExhausted(
                f"cannot write: {error.strerror}",
                hint="Free space in the state directory, or raise the limit of open files.",
            )
        return None

    def close(self) -> None:
        self.journal.close()
        with suppress(OSError):
            renew(self._disk, self._directory)
        self._lock.close()


def create(
    directory: Path,
    kek: SecretBytes,
    members: Iterable[Member],
    disk: Disk = REAL_DISK,
    layout: Layout = LAYOUT,
    *,
    joined_at: LogEnd | None = None,
) -> Storage:
    """Create a directory with an empty log for these members. A joiner passes `joined_at` (member.Joined).

    Raise FailedPrecondition if the directory already has a log.
    """
    disk.make_folder(directory)
    lock = _lock(disk, directory)
    try:
        if has_log(directory, disk):
            raise FailedPrecondition(
                f"{directory} already holds a manager's state",
                hint="Restart swarmnet-manager to keep using it. To delete it permanently, even if no other "
                "manager has a copy, run `swarmnet swarm leave --force`.",
            )
        keys = create_data_keys(disk, directory / _KEYS, kek)
        began = _adoption_number(joined_at) if joined_at is not None else 0
        write_anchor(disk, directory, began)
        journal = Journal.create(disk, directory / "journal", keys, members, layout, joined_at=joined_at)
    except BaseException:
        lock.close()
        raise
    snapshots = SnapshotFile(disk, directory / "snapshot", keys)
    return Storage(keys, journal, snapshots, None, lock, disk, directory, began)


def _adoption_number(end: LogEnd) -> int:
    """Pack the log position at which this manager took over its Raft directory into one ordered number.

    Peers compare it to detect a rollback. The term is not enough: a manager may rejoin within a term.
    """
    return (end.term << _INDEX_BITS) + min(end.index, (1 << _INDEX_BITS) - 1)


def has_log(directory: Path, disk: Disk = REAL_DISK) -> bool:
    """Report whether the directory contains a journal or a snapshot."""
    if not disk.is_folder(directory):
        return False
    return Segments.exist(disk, directory / "journal") or "snapshot" in disk.names(directory)


def find_kek(directory: Path, keks: Sequence[SecretBytes], disk: Disk = REAL_DISK) -> SecretBytes:
    """Return the key-encryption key that opens the directory, or the last (newest) one if none does."""
    for kek in reversed(keks):
        with suppress(FailedPrecondition, FileNotFoundError):
            load_data_keys(disk, directory / _KEYS, kek)
            return kek
    return keks[-1]


def open_existing(
    directory: Path, kek: SecretBytes, disk: Disk = REAL_DISK, layout: Layout = LAYOUT
) -> Storage:
    """Open and verify a Raft directory. Raise FailedPrecondition for a wrong key or a directory in use.

    Raise Internal for damage: a manager that starts without entries it acknowledged could make the whole
    swarm lose them.
    """
    if not disk.is_folder(directory):
        raise damaged(directory, "is missing")
    lock = _lock(disk, directory)
    try:
        keys = load_data_keys(disk, directory / _KEYS, kek)
        snapshots = SnapshotFile(disk, directory / "snapshot", keys)
        snapshot = snapshots.read()
        remove_unfinished(disk, directory)
        disk.sync_folder(directory)  # or a power loss could restore an older snapshot after compaction
        journal = Journal.open(disk, directory / "journal", keys, snapshot, layout)
        alone = len(journal.members()) <= 1
        copied = is_copy(disk, directory) or (alone and has_rebooted(disk, directory))
        began = since(disk, directory)
        if not copied:
            write_anchor(disk, directory, began)
    except BaseException:
        lock.close()
        raise
    return Storage(keys, journal, snapshots, snapshot, lock, disk, directory, began, copied=copied)


def create_from(directory: Path, kek: SecretBytes, me: Member, state: bytes, index: int) -> None:
    """Create a single-member Raft directory whose log starts with the snapshot `state` at `index` (>= 3).

    After a crash in here, start again with an empty directory. Raise FailedPrecondition like `create`.
    """
    stored = create(directory, kek, [me])
    try:
        stored.journal.set_vote(_FIRST_TERM, None)
        restart_from(stored, me, state, index)
    finally:
        stored.close()


def restart_from(stored: Storage, me: Member, state: bytes, index: int) -> None:
    """Replace the whole Raft log with the snapshot `state` at `index`, and make `me` the only member.

    `index` must be at least 2 above the log's end. Replacing the snapshot file makes the change atomic.
    """
    term = stored.journal.term
    previous, last = (Entry(bytes([NO_OP]), at, term) for at in (index - 1, index))
    snapshot = raft.RaftSnapshot(
        previous=to_proto(previous), last=to_proto(last), members=member.to_proto([me]), state=state
    )
    stored.snapshots.write(snapshot)
    stored.journal.install(snapshot)
    stored.journal.sync()
    stored.mark_current(term)  # the operator chose this state, so no recovery is needed


@dataclass(frozen=True, slots=True)
class Sizes:
    """The disk usage of the journal and the snapshot."""

    journal_bytes: int
    snapshot_bytes: int


def sizes(directory: Path) -> Sizes:
    """Return the disk usage of a Raft directory, tolerating files that appear or disappear meanwhile."""
    return Sizes(_bytes_of(directory.glob("journal")), _bytes_of(directory.glob("snapshot")))


def _bytes_of(paths: Iterable[Path]) -> int:
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):
            total += _bytes_of(path.iterdir()) if path.is_dir() else path.stat().st_size
    return total


def _lock(disk: Disk, directory: Path) -> Lock:
    try:
        return disk.lock(directory / LOCK_FILE)
    except BlockingIOError:
        raise FailedPrecondition(
            f"another process uses {directory}", hint="Stop the other swarmnet-manager first."
        ) from None
