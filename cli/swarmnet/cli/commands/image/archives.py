"""Archives of images as users have them, in portions: a file, standard input, the folder of an OCI layout."""

from __future__ import annotations

import os
import re
import sys
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from swarmnet.core.errors import InvalidArgument

PORTION_BYTES: Final = 1 << 20
_ENDINGS: Final = re.compile(r"(\.(tar|tgz|tzst|gz|zst|oci))+$", re.IGNORECASE)


class Source(NamedTuple):
    """`size_bytes` is None while nobody knows it; `origin` names an image that has no name in it."""

    portions: Iterator[bytes]
    size_bytes: int | None = None
    origin: str = ""


def open_source(name: str) -> Source:
    """Opens an archive; `-` is standard input. InvalidArgument for what is none; OSError is raised while it
    is read, too."""
    if name == "-":
        if sys.stdin.isatty():
            raise InvalidArgument(
                "no archive was given", hint="Name a file or a folder, or write `docker save IMAGE | ...`."
            )
        return Source(_read(sys.stdin.buffer))
    path = Path(name)
    origin = _ENDINGS.sub("", path.absolute().name)
    if path.is_dir():
        if not (path / "oci-layout").is_file():
            raise InvalidArgument(
                f"{name} is no OCI image layout",
                hint=f"For instance `skopeo copy docker://IMAGE oci:{name}`.",
            )
        files = [each for each in sorted(path.rglob("*")) if each.is_file()]
        size = sum(each.stat().st_size for each in files)
        return Source(_in_portions(_packed(path, files)), size, origin)
    try:
        file = path.open("rb")
    except OSError as error:
        raise InvalidArgument(f"cannot read {name}: {error.strerror}", hint="Name a file.") from error
    return Source(_read(file), os.fstat(file.fileno()).st_size or None, origin)


def _read(file: BinaryIO) -> Iterator[bytes]:
    with file:
        while piece := file.read(PORTION_BYTES):
            yield piece


def _packed(folder: Path, files: Iterable[Path]) -> Iterator[bytes]:
    """The files as a tar archive, of which nothing is written to disk."""
    for path in files:
        with path.open("rb") as file:
            entry = tarfile.TarInfo(str(path.relative_to(folder)))
            entry.size = left = os.fstat(file.fileno()).st_size
            yield entry.tobuf()
            while left:
                piece = file.read(min(left, PORTION_BYTES))
                if not piece:
                    raise InvalidArgument(f"{path} became shorter while it was read", hint="Try again.")
                left -= len(piece)
                yield piece
        yield bytes(-entry.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _in_portions(pieces: Iterable[bytes]) -> Iterator[bytes]:
    held = bytearray()
    for piece in pieces:
        held += piece
        if len(held) >= PORTION_BYTES:
            yield bytes(held[:PORTION_BYTES])
            del held[:PORTION_BYTES]
    yield bytes(held)
