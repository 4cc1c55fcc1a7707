"""What a task writes, line by line with the time: written by its shim, read by its worker.

    log.00000000000000000000   1766000000123456789 o. a line
    log.00000000000008388608   1766000000123456790 e+ part of a line that goes on in the next

A segment's name is the position of its first byte in all that was ever written, so that a reader who knows a
position finds the place. A full segment is followed by a new one, and the oldest goes: a task cannot fill
the disk.
"""

from __future__ import annotations

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

SEGMENT_BYTES = 8 * 1024 * 1024
KEPT_SEGMENTS = 2
LONGEST_LINE = 16 * 1024
"""A longer one is cut, as docker does it."""
_PREFIX = "log."
_CHUNK = 1024 * 1024
_BLOCK = 64 * 1024


def segments(directory: str) -> list[int]:
    """The positions at which the segments start, the oldest first."""
    names = (name for name in os.listdir(directory) if name.startswith(_PREFIX))
    return sorted(int(name.removeprefix(_PREFIX)) for name in names)


def _path(directory: str, start: int) -> str:
    return f"{directory}/{_PREFIX}{start:020d}"


class Writer:
    """Writes the log of one task, from its start on. A full disk costs lines, never the task. 0: as usual."""

    def __init__(self, directory: str, segment_bytes: int = 0, kept_segments: int = 0) -> None:
        self._directory = directory
        self._most = segment_bytes or SEGMENT_BYTES
        self._kept = kept_segments or KEPT_SEGMENTS
        self._start = self._size = 0
        self._rest = {"o": b"", "e": b""}
        self._file = self._open()

    def _open(self) -> int:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        return os.open(_path(self._directory, self._start), flags, 0o600)

    def feed(self, stream: str, data: bytes, now_ns: int) -> None:
        """What came from stdout (o) or stderr (e); none: nothing more will come."""
        *lines, rest = (self._rest[stream] + data).split(b"\n")
        out = [record for line in lines for record in _records(line, stream, now_ns)]
        while len(rest) >= LONGEST_LINE:
            out.append(_record(rest[:LONGEST_LINE], stream, "+", now_ns))
            rest = rest[LONGEST_LINE:]
        self._rest[stream] = rest
        self._write_all(out)
        if not data:
            self.flush(now_ns)

    @property
    def waits(self) -> bool:
        """Whether there is the beginning of a line that is not written yet."""
        return any(self._rest.values())

    def flush(self, now_ns: int) -> None:
        """Write it as a line that goes on."""
        for stream, rest in self._rest.items():
            if rest:
                self._write(_record(rest, stream, "+", now_ns))
                self._rest[stream] = b""

    def _write_all(self, records: Sequence[bytes]) -> None:
        """A segment ends with the record that fills it."""
        piece: list[bytes] = []
        size = self._size
        for record in records:
            piece.append(record)
            size += len(record)
            if size >= self._most:
                self._write(b"".join(piece))
                piece, size = [], self._size
        if piece:
            self._write(b"".join(piece))

    def _write(self, data: bytes) -> None:
        try:
            written = os.write(self._file, data)
            if written < len(data):  # what was begun would be taken for the beginning of the next line
                os.truncate(self._file, self._size)
                written = 0
            self._size += written
            if self._size >= self._most:
                self._turn()
        except OSError:
            return

    def _turn(self) -> None:
        os.close(self._file)
        self._start, self._size = self._start + self._size, 0
        self._file = self._open()
        for start in segments(self._directory)[: -self._kept]:
            os.unlink(_path(self._directory, start))


def _records(line: bytes, stream: str, now_ns: int) -> Iterator[bytes]:
    while len(line) > LONGEST_LINE:
        yield _record(line[:LONGEST_LINE], stream, "+", now_ns)
        line = line[LONGEST_LINE:]
    yield _record(line, stream, ".", now_ns)


def _record(line: bytes, stream: str, end: str, now_ns: int) -> bytes:
    return b"%d %c%c %b\n" % (now_ns, ord(stream), ord(end), line)


class Line:
    """`at_ns` since 1970. The next one goes on with a `continued` one."""

    __slots__ = ("at_ns", "continued", "data", "error")

    def __init__(self, record: bytes) -> None:
        at, kind, self.data = record.split(b" ", 2)
        self.at_ns, self.error, self.continued = int(at), kind[:1] == b"e", kind[1:] == b"+"


class Reader:
    """Reads a log as it is written, from its beginning to its end though its task is forgotten meanwhile."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._file, self._position, self._rest = -1, 0, b""

    def read(self) -> bytes:
        """What the task wrote since the last time, to either stream."""
        written = b""
        while data := self._next():
            *records, self._rest = (self._rest + data).split(b"\n")
            written += b"".join(line.data + (b"" if line.continued else b"\n") for line in _lines(records))
        return written

    def _next(self) -> bytes:
        """What comes next in this segment, or in the one that begins where it ends."""
        data = os.read(self._file, _CHUNK) if self._file >= 0 else b""
        if not data:
            try:
                following = os.open(_path(self._directory, self._position), os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                return b""
            self.close()
            self._file = following
            data = os.read(self._file, _CHUNK)
        self._position += len(data)
        return data

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def read(directory: str, position: int, most: int = _CHUNK) -> tuple[list[Line], int]:
    """Whole lines from a position on, some `most` bytes, and where to go on; what is gone is skipped."""
    starts = segments(directory)
    if not starts:
        return [], position
    position = max(position, starts[0])
    start = max(each for each in starts if each <= position)
    raw = _bytes(directory, start, position - start, most + 2 * LONGEST_LINE)
    end = raw.rfind(b"\n") + 1
    if not end:
        later = [each for each in starts if each > start]
        return read(directory, later[0], most) if later else ([], position)
    return list(_lines(raw[: end - 1].split(b"\n"))), position + end


def _lines(records: Iterable[bytes]) -> Iterator[Line]:
    """The lines of the records, without those that a power cut has damaged."""
    for record in records:
        try:
            yield Line(record)
        except ValueError:
            continue


def tail(directory: str, lines: int) -> int:
    """The position from which on there are so many lines, or fewer if there are no more."""
    starts = segments(directory)
    left = lines + 1  # with the end of the line before them
    for start in reversed(starts):
        for offset, block in _backwards(directory, start):
            at = len(block)
            while left and (at := block.rfind(b"\n", 0, at)) >= 0:
                left -= 1
            if not left:
                return start + offset + at + 1
    return starts[0] if starts else 0


def _backwards(directory: str, start: int) -> Iterator[tuple[int, bytes]]:
    """A segment in pieces, the last one first, each with its place; none if it has just been removed."""
    try:
        end = os.stat(_path(directory, start)).st_size
    except FileNotFoundError:
        return
    while end:
        offset = max(end - _BLOCK, 0)
        yield offset, _bytes(directory, start, offset, end - offset)
        end = offset


def _bytes(directory: str, start: int, offset: int, most: int) -> bytes:
    """A part of a segment; nothing of one that has just been removed."""
    try:
        with open(_path(directory, start), "rb") as file:
            file.seek(offset)
            return file.read(most)
    except FileNotFoundError:
        return b""
