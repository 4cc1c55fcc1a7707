"""Log compaction: taking, sending and installing snapshots.

Taking a snapshot involves three threads: the Raft thread picks the last entry, the event loop freezes the
state machine once it has applied exactly that entry, and a background thread encodes, encrypts and writes.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft import entries, member
from swarmnet.manager.raft.entries import Entry
from swarmnet.manager.raft.library import SnapshotStatus
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.storage.disk import is_full
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.snapshot import Chunk, Incoming, Outgoing, SnapshotFile

log = structlog.get_logger()

Encode = Callable[[], bytes]
Freeze = Callable[[Callable[[Encode], None]], None]
"""Freezes the state machine after it has applied all queued entries, and passes its encoder to a callback."""

LOG_BYTES: Final = 16 * 1024 * 1024
"""The log is compacted at this size, whatever its entry count, because a start must replay all of it."""
_RETRY_S: Final = 10.0
_EMPTY_CHUNK: Final = Chunk(b"", first=True, last=True)


def run_in_thread(work: Callable[[], None]) -> None:
    """Run `work` on a new daemon thread."""
    threading.Thread(target=work, name="raft-snapshot", daemon=True).start()


class Compaction:
    """Takes, sends and installs the engine's snapshots. Its methods are called on the Raft thread.

    `newest` is the last index in the snapshot on disk, or 0 if there is none.
    """

    def __init__(
        self,
        file: SnapshotFile,
        journal: Journal,
        current: raft.RaftSnapshot | None,
        *,
        freeze: Freeze,
        installed: Callable[[raft.RaftSnapshot], None],
        applied_index: Callable[[], int],
        is_full: Callable[[str], bool],
        broken: Callable[[Exception], None],
        wake: Callable[[], None],
        clock: Callable[[], float],
        run_in_background: Callable[[Callable[[], None]], None],
    ) -> None:
        self._file = file
        self._journal = journal
        self._to_install = current
        self._freeze = freeze
        self._installed = installed
        self._applied_index = applied_index
        self._is_full = is_full
        self._broken = broken
        self._wake = wake
        self._clock = clock
        self._run_in_background = run_in_background
        self._outgoing: dict[str, Outgoing] = {}
        self._incoming = Incoming()
        self._writing = threading.Lock()
        self.newest = current.last.index if current is not None else 0
        self._taking: int | None = None
        self._result: SnapshotStatus | None = None
        self._retry_at = 0.0
        self._lacks_bytes = 0
        self._resealing = False

    @property
    def sealed_under(self) -> int:
        """The number of the data key that encrypts the snapshot on disk."""
        return self._file.sealed_under

    def __fspath__(self) -> str:
        return self._file.__fspath__()

    def status(self) -> tuple[SnapshotStatus, int | None]:
        if self._taking is None:
            waiting = self._clock() < self._retry_at
            return (SnapshotStatus.WRITING if waiting else SnapshotStatus.IDLE), None
        if self._result is None:
            return SnapshotStatus.WRITING, None
        taken, self._taking = self._taking, None
        result, self._result = self._result, None
        if result is SnapshotStatus.FAILED:
            self._retry_at = self._clock() + _RETRY_S
        return result, taken

    def take(self, previous: Entry, last: Entry) -> None:
        """Start taking a snapshot that includes the entries up to `last`."""
        self._taking, self._result = previous[1], None
        snapshot = raft.RaftSnapshot(
            previous=entries.to_proto(entries.without_command(previous)),
            last=entries.to_proto(last),
            members=member.to_proto(self._journal.members(last[1]).values()),
        )
        self._freeze(partial(self._write_in_background, snapshot))

    def install(self) -> tuple[Entry, Entry, list[Member]]:
        """Install the snapshot just received or loaded. Return its last two entries and the members."""
        snapshot, self._to_install = self._to_install, None
        assert snapshot is not None, "no snapshot was given"
        self._installed(snapshot)
        found = self._journal.members()
        return entries.from_proto(snapshot.previous), entries.from_proto(snapshot.last), list(found.values())

    def next_chunk(self, node_id: str) -> Chunk | None:
        """Return a follower's next snapshot chunk: empty if its disk is full, None if there is none."""
        if self._is_full(node_id):
            self.cancel(node_id)
            return _EMPTY_CHUNK
        if node_id not in self._outgoing:
            if (snapshot := self._file.read()) is None:
                return None
            self._outgoing[node_id] = Outgoing(snapshot)
        chunk = self._outgoing[node_id].next_chunk()
        if chunk.last:
            del self._outgoing[node_id]
        return chunk

    def receive(self, chunk: Chunk) -> bool:
        """Add a chunk from the leader. Return True once a complete, newer snapshot is stored on disk.

        A full disk is not an error: the leader learns of it (`lacks_space`) and resends when there is space.
        """
        snapshot = self._incoming.add(chunk)
        if snapshot is None or snapshot.last.index <= self._applied_index() or not self._store(snapshot):
            return False
        self._journal.install(snapshot)
        self._to_install = snapshot
        log.info("snapshot received", index=snapshot.last.index, bytes=len(snapshot.state))
        return True

    def reseal(self) -> None:
        """Start re-encrypting the snapshot on disk with the newest data key allowed for its index."""
        if not self._resealing and self._clock() >= self._retry_at:
            self._resealing = True
            self._run_in_background(self._reseal)

    def lacks_space(self) -> bool:
        """Report whether the disk still lacks space for the last snapshot that could not be stored."""
        if self._lacks_bytes and self._file.free_bytes() > self._lacks_bytes:
            self._lacks_bytes = 0
        return self._lacks_bytes > 0

    def cancel(self, node_id: str) -> None:
        self._outgoing.pop(node_id, None)

    def _write_in_background(self, snapshot: raft.RaftSnapshot, encode: Encode) -> None:
        self._run_in_background(partial(self._write, snapshot, encode))

    def _write(self, snapshot: raft.RaftSnapshot, encode: Encode) -> None:
        """Encode and store a snapshot, and always set a result. After a failure the log just stays
        uncompacted.
        """
        self._result = (
            SnapshotStatus.FAILED if not self._encode_and_store(snapshot, encode) else SnapshotStatus.DONE
        )
        self._wake()

    def _encode_and_store(self, snapshot: raft.RaftSnapshot, encode: Encode) -> bool:
        try:
            state = encode()
        except Exception:
            log.exception("cannot encode the state for a snapshot", index=snapshot.last.index)
            return False
        try:
            return self._store(snapshot, state)
        except Exception as error:
            self._broken(error)
            return False

    def _reseal(self) -> None:
        """Re-encrypt the snapshot file with the newest allowed Raft data key. On a full disk, retry later."""
        try:
            with self._writing:
                if (snapshot := self._file.read()) is not None:
                    self._file.write(snapshot)
        except Exception as error:
            if not isinstance(error, OSError) or not is_full(error):
                self._broken(error)
            self._retry_at = self._clock() + _RETRY_S
        self._resealing = False
        self._wake()

    def _store(self, snapshot: raft.RaftSnapshot, state: bytes = b"") -> bool:
        """Write the snapshot unless a newer one is on disk. Return False if the disk is full.

        Other OSErrors propagate. `state` is as in `SnapshotFile.write`.
        """
        try:
            with self._writing:
                if snapshot.last.index > self.newest:
                    self._file.write(snapshot, state)
                    self.newest = snapshot.last.index
        except OSError as error:
            if not is_full(error):
                raise
            self._lacks_bytes = snapshot.ByteSize() + len(state)
            path, free = self._file.__fspath__(), self._file.free_bytes()
            log.error(  # noqa: TRY400
                "no disk space for a snapshot", path=path, bytes=self._lacks_bytes, free=free
            )
            return False
        log.debug("snapshot stored", index=snapshot.last.index, bytes=len(state or snapshot.state))
        return True
