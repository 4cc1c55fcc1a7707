"""Layers of an image, put on top of each other in a folder, as
https://github.com/opencontainers/image-spec/blob/main/layer.md has it.

They come from whoever made the image: no entry gets outside of the root, by its name, through a symbolic link
or as a hard link, and none takes more room than there is for images.
"""

from __future__ import annotations

import os
import shutil
import tarfile
from pathlib import Path, PurePosixPath
from typing import IO, BinaryIO, Final

from swarmnet.host import disk
from swarmnet.worker.orchestrator.images import compression
from swarmnet.worker.orchestrator.images.oci import inside

MAX_BYTES: Final = 64 << 30
"""The limit of one image, unpacked."""
_ENTRY_BYTES: Final = 4096
"""What each file, folder or link is counted for, besides what is in it."""
_WHITEOUT: Final = ".wh."
_OPAQUE: Final = ".wh..wh..opq"
_RESERVED: Final = ".wh..wh."
_CAPABILITIES: Final = "security.capability"


def decompressed(blob: BinaryIO, media_type: str) -> IO[bytes]:
    """ValueError for a form that is not supported."""
    if media_type.endswith(("+gzip", ".gzip")):
        return compression.decompressed(blob, "gzip")
    if media_type.endswith("+zstd"):
        return compression.decompressed(blob, "zstd")
    if media_type.endswith("tar"):
        return blob
    raise ValueError(f"layers of type {media_type} are not supported")


class Room:
    """What one image may take of the disk that `folder` is on. `what`: said of one that takes more."""

    def __init__(self, folder: Path, most: int = MAX_BYTES, what: str = "unpacked it") -> None:
        self._folder, self._what = folder, what
        self._most = self._left = most

    def take(self, octets: int) -> None:
        """Takes the room for a file, before anything of it is written. ValueError if there is no room."""
        needed = max(octets, 0) + _ENTRY_BYTES
        self._left -= needed
        if self._left < 0:
            raise ValueError(f"{self._what} is larger than {self._most / (1 << 30):g} GiB")
        free_bytes, kept, _ = disk.room(self._folder)
        if needed + kept > free_bytes:
            raise ValueError(f"there is no room for it: {kept >> 20} MiB of the disk are to stay free")


class Tree:
    """The files below `root`, a new folder."""

    def __init__(self, root: Path, most: int = MAX_BYTES) -> None:
        self._root = root
        self._room = Room(root, most)
        self._made: set[str] = set()
        """What the layer that is being applied has made, with the folders that lead there."""
        self._folder_times: dict[Path, float] = {}

    def apply(self, layer: IO[bytes]) -> None:
        """The next one. tarfile.TarError, ValueError, OSError."""
        self._made.clear()
        with tarfile.open(fileobj=layer, mode="r|") as archive:
            for entry in archive:
                self._room.take(entry.size)
                self._apply(archive, entry)

    def finish(self) -> None:
        """Folders get their times last: whatever is put into one changes them."""
        for path, at in self._folder_times.items():
            if inside(self._root, str(path.relative_to(self._root))) == path and path.is_dir():
                os.utime(path, (at, at))

    def _apply(self, archive: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
        name = PurePosixPath("/", entry.name).name
        folder = inside(self._root, str(PurePosixPath(entry.name).parent))
        if name == _OPAQUE:
            self._hide_below(folder)
        elif name.startswith(_RESERVED):
            return
        elif name.startswith(_WHITEOUT):
            self._hide(folder / _checked(name.removeprefix(_WHITEOUT)))
        elif name:
            path = folder / _checked(name)
            self._note(path)
            self._place(archive, entry, path)

    def _note(self, path: Path) -> None:
        while path != self._root and str(path) not in self._made:
            self._made.add(str(path))
            path = path.parent

    def _hide(self, path: Path) -> None:
        """What lower layers have there. What this layer has itself stays, wherever it stands in the layer."""
        if str(path) not in self._made:
            _remove(path)
        else:
            self._hide_below(path)

    def _hide_below(self, folder: Path) -> None:
        if folder.is_dir() and not folder.is_symlink():
            for each in folder.iterdir():
                self._hide(each)

    def _place(self, archive: tarfile.TarFile, entry: tarfile.TarInfo, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        if entry.isdir():
            if path.is_symlink() or not path.is_dir():
                _remove(path)
                path.mkdir()
            self._folder_times[path] = entry.mtime
        elif entry.isfile():
            _remove(path)
            source = archive.extractfile(entry)
            assert source is not None, "regular files have content"
            with path.open("xb") as file:
                shutil.copyfileobj(source, file)
        elif entry.issym():
            _remove(path)
            path.symlink_to(entry.linkname)
        elif entry.islnk():
            to = PurePosixPath("/", entry.linkname)
            if (source_path := inside(self._root, str(to.parent)) / to.name) != path:
                _remove(path)
                os.link(source_path, path, follow_symlinks=False)
            return
        else:
            return  # devices and pipes: a task's /dev is made for it
        _describe(path, entry)


def _describe(path: Path, entry: tarfile.TarInfo) -> None:
    """Sets owner, rights and time; in that order, as a new owner takes away what a file may."""
    os.lchown(path, entry.uid, entry.gid)
    if not entry.issym():
        path.chmod(entry.mode & 0o7777)
    if entry.isfile() and (raw := entry.pax_headers.get(f"SCHILY.xattr.{_CAPABILITIES}")):
        os.setxattr(path, _CAPABILITIES, raw.encode("utf-8", "surrogateescape"))
    os.utime(path, (entry.mtime, entry.mtime), follow_symlinks=False)


def _checked(name: str) -> str:
    if name in ("", ".", ".."):
        raise ValueError("a layer has an entry without a name")
    return name


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
