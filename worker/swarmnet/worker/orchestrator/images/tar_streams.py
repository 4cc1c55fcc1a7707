"""A reader of untrusted tar streams, which reports the damage that `tarfile` overlooks or trips over."""

from __future__ import annotations

import gzip
import tarfile
import zlib
from collections.abc import Iterator
from typing import IO, Final, Self, cast

DAMAGED: Final = (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, OverflowError)
"""The errors of reading a damaged archive, compressed or not."""
_MAX_EMPTY_READS: Final = 8


def read_entries(stream: IO[bytes]) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
    """Yield each entry with the archive that has its content. Raise one of DAMAGED, or OSError."""
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", _Finite(stream)), mode="r|", tarinfo=_Header) as archive:
            for entry in archive:
                if entry.size < 0:
                    raise tarfile.ReadError("an entry has a negative size")
                yield archive, entry
    except (IndexError, RecursionError) as error:
        raise tarfile.ReadError("invalid extended header") from error
    except ValueError as error:
        raise tarfile.ReadError(str(error)) from error


class _Header(tarfile.TarInfo):
    """A header whose damage is an error. `tarfile` takes it for the archive's end, and drops the rest."""

    @classmethod
    def frombuf(cls, buf: bytes | bytearray, encoding: str, errors: str) -> Self:
        try:
            return super().frombuf(buf, encoding, errors)
        except tarfile.HeaderError as error:
            if any(buf):
                raise tarfile.ReadError(str(error)) from error
            raise


class _Finite:
    """A stream that fails if reading goes on at its end, where `tarfile` would skip a huge entry forever."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._empty_reads = 0

    def read(self, size: int) -> bytes:
        if not (data := self._stream.read(size)):
            self._empty_reads += 1
            if self._empty_reads > _MAX_EMPTY_READS:
                raise tarfile.ReadError("unexpected end of data")
        return data
