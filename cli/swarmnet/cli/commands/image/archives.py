"""Chunked reading of an image archive from a file, standard input or an OCI layout directory."""

import os
import re
import shlex
import sys
import tarfile
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from swarmnet.core.errors import InvalidArgument

CHUNK_BYTES: Final = 1 << 20
_SUFFIXES: Final = re.compile(r"(\.(tar|tgz|tzst|gz|zst|oci))+$", re.IGNORECASE)


class Source(NamedTuple):
    """An open image archive. `size_bytes` is None if unknown; `origin` is the name for an unnamed image."""

    chunks: Generator[bytes]
    size_bytes: int | None = None
    origin: str = ""


def open_source(name: str) -> Source:
    """Open an archive, or standard input for `-`.

    Raise InvalidArgument if it cannot be opened. Reading its chunks can raise OSError.
    """
    if name == "-":
        if sys.stdin.isatty():
            raise InvalidArgument(
                "no archive was given", hint="Give a file or directory, or pipe in `docker save IMAGE`."
            )
        return Source(_read(sys.stdin.buffer))
    path = Path(name)
    origin = _SUFFIXES.sub("", path.absolute().name)
    if path.is_dir():
        if not (path / "oci-layout").is_file():
            raise InvalidArgument(
                f"{name} is not an OCI image layout",
                hint=f"Create one with `skopeo copy docker://IMAGE oci:{shlex.quote(name)}`.",
            )
        files = [each for each in sorted(path.rglob("*")) if each.is_file()]
        size = sum(each.stat().st_size for each in files)
        return Source(_rechunk(_tar_stream(path, files)), size, origin)
    try:
        file = path.open("rb")
    except OSError as error:
        raise InvalidArgument(f"cannot read {name}: {error.strerror}", hint="Check the path.") from error
    return Source(_read(file), os.fstat(file.fileno()).st_size or None, origin)


def _read(file: BinaryIO) -> Generator[bytes]:
    with file:
        while piece := file.read(CHUNK_BYTES):
            yield piece


def _tar_stream(folder: Path, files: Iterable[Path]) -> Generator[bytes]:
    """Yield a tar archive of the files, without writing it to disk."""
    for path in files:
        with path.open("rb") as file:
            entry = tarfile.TarInfo(str(path.relative_to(folder)))
            entry.size = left = os.fstat(file.fileno()).st_size
            yield entry.tobuf()
            while left:
                piece = file.read(min(left, CHUNK_BYTES))
                if not piece:
                    raise InvalidArgument(f"{path} was truncated while being read", hint="Try again.")
                left -= len(piece)
                yield piece
        yield bytes(-entry.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _rechunk(pieces: Iterable[bytes]) -> Generator[bytes]:
    held = bytearray()
    for piece in pieces:
        held += piece
        if len(held) >= CHUNK_BYTES:
            yield bytes(held[:CHUNK_BYTES])
            del held[:CHUNK_BYTES]
    yield bytes(held)
