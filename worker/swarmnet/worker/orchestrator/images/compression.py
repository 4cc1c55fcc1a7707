"""Archives with gzip or zstd around them, read as they come."""

from __future__ import annotations

import gzip
import io
import shutil
import subprocess
import threading
from contextlib import suppress
from typing import IO, BinaryIO, Final, cast

_GZIP: Final = b"\x1f\x8b"
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
"""What they begin with (RFC 1952, RFC 8878)."""


def kind_of(beginning: bytes) -> str:
    """`gzip`, `zstd`, or empty."""
    return "gzip" if beginning.startswith(_GZIP) else "zstd" if beginning.startswith(_ZSTD) else ""


def decompressed(stream: BinaryIO, kind: str) -> IO[bytes]:
    """ValueError for zstd on a host without its program."""
    if kind == "gzip":
        return cast("IO[bytes]", gzip.GzipFile(fileobj=stream))
    return cast("IO[bytes]", io.BufferedReader(_Zstd(stream), 1 << 20)) if kind == "zstd" else stream


class _Zstd(io.RawIOBase):
    """Python has none before 3.14: the host's program does it, which by itself keeps to 128 MiB of memory."""

    def __init__(self, stream: BinaryIO) -> None:
        try:
            self._process = subprocess.Popen(
                ["zstd", "-dcq"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
        except FileNotFoundError:
            raise ValueError(
                "it is compressed with zstd, which this host does not have: install it"
            ) from None
        threading.Thread(target=self._feed, args=(stream,), daemon=True).start()

    def _feed(self, stream: BinaryIO) -> None:
        assert self._process.stdin is not None, "it was asked for"
        with suppress(OSError), self._process.stdin as into:  # whoever reads hears of a program that ended
            shutil.copyfileobj(stream, into)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        assert self._process.stdout is not None, "it was asked for"
        data = self._process.stdout.read(len(buffer))
        if not data and self._process.wait():
            raise ValueError("what is compressed with zstd is damaged or not whole")
        buffer[: len(data)] = data
        return len(data)
