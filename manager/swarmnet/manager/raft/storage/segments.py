"""The journal's segment files, which are filled in order and deleted whole from the front.

A segment is preallocated, so an append needs no new space and only a cheap fdatasync. Each segment starts
with the file ID and frame count of its predecessor, which gets a closing frame only after the new segment is
durable. This reveals a segment that is missing, truncated or from another log.

Entries leave the last `reserve_bytes` of a segment unused, so that terms and votes can still be written when
the disk has no space for another segment. Ordinary entries also leave the `cleanup_bytes` before those, for
the commands that free the disk. Each new segment restores both reserves.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import count, pairwise
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.storage.disk import Disk, File, damaged, is_full
from swarmnet.manager.raft.storage.frames import FRAME_OVERHEAD_BYTES, Content, Header, read
from swarmnet.manager.raft.storage.seal import DataKey, DataKeys

_CLOSING_BYTES: Final = 256
_NAME: Final = re.compile(r"(\d{16})-(\d{16})")
_SPARE: Final = "spare-"
_FRAMES_BITS: Final = 32
"""The bits of `written` that count frames: more than a segment can hold."""


class Priority(IntEnum):
    """How much of the cleanup reserve an entry may use on a full disk: none, the first half, or all."""

    ORDINARY = 0
    UPKEEP = 1
    CLEANUP = 2


@dataclass(frozen=True, slots=True)
class Layout:
    """The journal's size limits: of a segment, of its two reserves, and of a frame."""

    segment_bytes: int = 8 * 1024 * 1024
    reserve_bytes: int = 256 * 1024
    frame_bytes: int = 4 * 1024 * 1024
    cleanup_bytes: int = 0

    @property
    def limit(self) -> int:
        """The offset up to which a Raft log segment may hold ordinary entries. The rest is reserved."""
        return self.segment_bytes - self.reserve_bytes - self.cleanup_bytes

    @property
    def usable_bytes(self) -> int:
        """The number of bytes that always fit into a new segment, whatever the frame sizes."""
        return self.limit - self.frame_bytes


@dataclass(slots=True)
class _Segment:
    """A segment file of the Raft log. All live entries of earlier segments have an index below `first`."""

    path: Path
    header: Header
    key: DataKey
    frames: int
    end: int
    first: int


@dataclass
class Segments:
    """The segment files of one journal. Not thread-safe. If `append` raises OSError, stop the process."""

    _disk: Disk
    _folder: Path
    _keys: DataKeys
    _layout: Layout
    _segments: list[_Segment]
    _file: File
    _next_index: int
    written_at_start: int = 0
    """The value of `written` when the journal was opened."""
    _spares: list[Path] = field(default_factory=list)
    _numbers: Iterator[int] = field(default_factory=count)

    @classmethod
    def exist(cls, disk: Disk, folder: Path) -> bool:
        return disk.is_folder(folder) and any(_NAME.fullmatch(name) for name in disk.names(folder))

    @classmethod
    def create(
        cls, disk: Disk, folder: Path, keys: DataKeys, head: raft.RaftJournalFrame, layout: Layout
    ) -> Segments:
        """Durably create a journal whose first frame is `head`."""
        disk.make_folder(folder)
        head.start.SetInParent()
        header = Header(os.urandom(16), 1, 1, keys.newest.number)
        segment, file = _start(disk, _allocate(disk, folder, 0, layout), header, keys.newest, head)
        segments = cls(disk, folder, keys, layout, [segment], file, 1)
        segments._track_indexes(head)
        return segments

    @classmethod
    def open(
        cls, disk: Disk, folder: Path, keys: DataKeys, layout: Layout
    ) -> tuple[Segments, list[tuple[Path, raft.RaftJournalFrame]]]:
        """Open a journal and return it with its frames in order, discarding a torn last frame.

        Raise Internal for damage or a wrong key.
        """
        if not cls.exist(disk, folder):
            raise damaged(folder, "is missing, or holds no segment of a journal")
        paths = sorted(folder / name for name in disk.names(folder) if _NAME.fullmatch(name))
        contents = [read(path, disk.read(path), keys) for path in paths]
        frames = [
            [_parse(path, body) for body in each.bodies] for path, each in zip(paths, contents, strict=True)
        ]
        _check_chain(paths, contents, frames)
        start = contents[0].header.first_index
        segments = cls(disk, folder, keys, layout, [], disk.open(paths[-1]), start)
        for path, content, segment_frames in zip(paths, contents, frames, strict=True):
            header = content.header
            segments._segments.append(
                _Segment(path, header, content.key, len(segment_frames), content.end, header.first_index)
            )
            for frame in segment_frames:
                segments._track_indexes(frame)
        segments.written_at_start = segments.written
        segments._recover(contents[-1], frames)
        return segments, [
            (path, frame) for path, content in zip(paths, frames, strict=True) for frame in content
        ]

    @property
    def segment_bytes(self) -> int:
        return self._layout.segment_bytes

    @property
    def first_index(self) -> int:
        """The index of the first entry on disk, or of the next entry if there is none."""
        return self._segments[0].header.first_index

    @property
    def written(self) -> int:
        """A counter that grows with each frame written to the Raft log, also across restarts."""
        last = self._segments[-1]
        return (last.header.sequence << _FRAMES_BITS) + last.frames

    @property
    def oldest_key(self) -> DataKey:
        """The key of the first segment: no segment has an older one."""
        return self._segments[0].key

    def sealed_since(self, key: DataKey) -> int | None:
        """Return the log index from which all entries are encrypted with `key` or a newer one; None if
        unused.
        """
        return next((each.first for each in self._segments if each.key is key), None)

    def has_space(self, size_bytes: int, priority: Priority = Priority.ORDINARY) -> bool:
        """Report whether entries totalling `size_bytes` fit, preallocating spare segments as needed."""
        limit = self._layout.limit + self._layout.cleanup_bytes * priority // Priority.CLEANUP
        if size_bytes + _CLOSING_BYTES <= limit - self._segments[-1].end:
            return True
        while len(self._spares) * self._layout.usable_bytes < size_bytes:
            if self._disk.free_bytes(self._folder) < self.segment_bytes or not self._add_spare():
                return False
        return True

    def has_spare(self) -> bool:
        """Report whether a spare segment is available, preallocating one if needed."""
        return bool(self._spares) or self._add_spare()

    def append(self, frame: raft.RaftJournalFrame) -> None:
        """Append a frame and sync it."""
        body = frame.SerializeToString()
        new_end = self._segments[-1].end + len(body) + FRAME_OVERHEAD_BYTES + _CLOSING_BYTES
        needs_new_segment = new_end > self._layout.limit or self._segments[-1].key is not self._keys.newest
        if needs_new_segment and (self.has_spare() or new_end > self.segment_bytes):
            self._start_next(frame)
        self._write(self._segments[-1], self._file, body)
        self._track_indexes(frame)

    def drop_before(self, index: int) -> None:
        """Delete the segments that hold only entries below `index`, which a durable snapshot covers."""
        while len(self._segments) > 1 and self._segments[1].first <= index:
            self._disk.remove(self._segments.pop(0).path)
            self._disk.sync_folder(self._folder)  # sync after each one, so that a crash leaves no gap

    def close(self) -> None:
        self._file.close()

    def _write(self, segment: _Segment, file: File, body: bytes) -> None:
        sealed = segment.header.seal(segment.key, segment.frames, body)
        file.write(segment.end, sealed)
        file.sync()
        segment.frames += 1
        segment.end += len(sealed)

    def _start_next(self, frame: raft.RaftJournalFrame) -> None:
        if not self._spares:
            self._spares.append(_allocate(self._disk, self._folder, next(self._numbers), self._layout))
        before, file_before = self._segments[-1], self._file
        start = raft.RaftSegmentStart(previous_file_id=before.header.file_id, previous_frames=before.frames)
        head = raft.RaftJournalFrame(
            term=frame.term, vote=frame.vote, commit_index=frame.commit_index, start=start
        )
        key = self._keys.newest
        header = Header(os.urandom(16), before.header.sequence + 1, self._next_index, key.number)
        segment, self._file = _start(self._disk, self._spares.pop(0), header, key, head)
        self._segments.append(segment)
        self._close(before, file_before, head)

    def _close(self, segment: _Segment, file: File, state: raft.RaftJournalFrame) -> None:
        closing = raft.RaftJournalFrame(
            term=state.term, vote=state.vote, commit_index=state.commit_index, closes=True
        )
        self._write(segment, file, closing.SerializeToString())
        file.close()

    def _track_indexes(self, frame: raft.RaftJournalFrame) -> None:
        """Update the next log index and each segment's lowest index from a frame written to the Raft log."""
        for record in frame.records[:]:
            match record.WhichOneof("record"):
                case "truncate_from":
                    self._next_index = low = record.truncate_from
                case "restart_after":
                    self._next_index, low = record.restart_after + 1, record.restart_after - 1
                case _:
                    self._next_index = record.entry.index + 1
                    continue
            for segment in self._segments:
                segment.first = min(segment.first, low)

    def _add_spare(self) -> bool:
        """Preallocate a spare segment file for the Raft log. Return False if the disk is full."""
        try:
            self._spares.append(_allocate(self._disk, self._folder, next(self._numbers), self._layout))
        except OSError as error:
            if not is_full(error):
                raise
            return False
        return True

    def _recover(self, last: Content, frames: list[list[raft.RaftJournalFrame]]) -> None:
        """Finish any write to the Raft log that a crash interrupted.

        The last frame may exist only in the page cache, which a failed sync marks as clean. So it is
        rewritten and synced before any peer learns of it.
        """
        raw = self._disk.read(self._segments[-1].path)
        self._file.write(last.last_start, raw[last.last_start : last.end] + bytes(last.used_end - last.end))
        self._file.sync()
        for name in self._disk.names(self._folder):
            if name.startswith(_SPARE):
                self._disk.remove(self._folder / name)
        self._disk.sync_folder(self._folder)
        if len(frames) > 1 and not frames[-2][-1].closes:
            self._close(self._segments[-2], self._disk.open(self._segments[-2].path), frames[-1][0])


def _allocate(disk: Disk, folder: Path, number: int, layout: Layout) -> Path:
    """Create a preallocated spare segment file. On OSError, leave no file behind."""
    path = folder / f"{_SPARE}{number}"
    file = disk.create(path)
    try:
        file.allocate(layout.segment_bytes)
        file.sync()
    except OSError:
        disk.remove(path)
        raise
    finally:
        file.close()
    return path


def _start(
    disk: Disk, spare: Path, header: Header, key: DataKey, head: raft.RaftJournalFrame
) -> tuple[_Segment, File]:
    """Durably turn a spare file into a segment that holds its first frame."""
    path = spare.with_name(f"{header.sequence:016}-{header.first_index:016}")
    content = header.encode() + header.seal(key, 0, head.SerializeToString())
    file = disk.open(spare)
    file.write(0, content)
    file.sync()
    disk.rename(spare, path)
    disk.sync_folder(path.parent)
    return _Segment(path, header, key, 1, len(content), header.first_index), file


def _parse(path: Path, body: bytes) -> raft.RaftJournalFrame:
    try:
        return raft.RaftJournalFrame.FromString(body)
    except DecodeError as error:
        raise damaged(path, f"is damaged: {error}") from error


def _check_chain(
    paths: list[Path], contents: list[Content], frames: list[list[raft.RaftJournalFrame]]
) -> None:
    """Raise Internal unless the segments are the complete, consecutive tail of one journal."""
    for path, content in zip(paths, contents, strict=True):
        name = f"{content.header.sequence:016}-{content.header.first_index:016}"
        if path.name != name:
            raise damaged(path, f"is the segment {name}, under another name")
    if contents[0].header.sequence == 1 and frames[0][0].start.previous_file_id:
        raise damaged(paths[0], "is not the start of a journal")
    for position, (before, after) in enumerate(pairwise(contents)):
        _check_successor(paths[position], before, paths[position + 1], after, frames[position : position + 2])
    if frames[-1][-1].closes:
        raise damaged(paths[-1], "is not the last segment of the journal: the one after it is missing")


def _check_successor(
    path: Path, before: Content, next_path: Path, after: Content, frames: list[list[raft.RaftJournalFrame]]
) -> None:
    if after.header.sequence != before.header.sequence + 1:
        raise damaged(path, f"is followed by {next_path.name}: the segment between them is missing")
    start = frames[1][0].start
    if start.previous_file_id != before.header.file_id:
        raise damaged(next_path, f"belongs to another journal than {path.name}")
    closed = frames[0][-1].closes
    if len(frames[0]) - closed != start.previous_frames or not (closed or len(frames[1]) == 1):
        raise damaged(path, f"is damaged at byte {before.end}: its end is missing")
