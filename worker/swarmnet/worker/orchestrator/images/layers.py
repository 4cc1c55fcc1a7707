"""Extraction of image layers into a directory
(https://github.com/opencontainers/image-spec/blob/main/layer.md).

Layers are untrusted. No entry can escape the root through its name, a symbolic link or a hard link, or exceed
the disk space allowed for images.
"""

from __future__ import annotations

import os
import shutil
import tarfile
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import IO, BinaryIO, Final

from swarmnet.host.system import disk
from swarmnet.worker.orchestrator.images import compression, tar_streams
from swarmnet.worker.orchestrator.images.oci import resolve_in_root

MAX_BYTES: Final = 64 << 30
"""The size limit of one unpacked image."""
_ENTRY_BYTES: Final = 4096
"""The size charged for each file, directory or link in addition to its content."""
_MAX_DEPTH: Final = 256
"""The limit on a path's components. Python walks and deletes trees by recursion."""
_NO_NAMES: Final = ("", ".", "..")
_WHITEOUT: Final = ".wh."
_OPAQUE: Final = ".wh..wh..opq"
_RESERVED: Final = ".wh..wh."
_CAPABILITIES: Final = "security.capability"


def decompressed(blob: BinaryIO, media_type: str) -> IO[bytes]:
    """Decompress a layer by its content, as labels are often wrong. Raise ValueError for an unknown type."""
    if media_type.endswith(("tar", "gzip", "zstd")):
        return compression.detected(blob)
    raise ValueError(f"layers of type {media_type} are not supported")


class DiskQuota:
    """The disk space that one image may use in `folder`. `what` names the image in error messages."""

    def __init__(self, folder: Path, max_bytes: int = MAX_BYTES, what: str = "the unpacked image") -> None:
        self._folder, self._what = folder, what
        self._max_bytes = self._left = max_bytes

    def take(self, size_bytes: int) -> None:
        """Charge a file's size before it is written. Raise ValueError if the quota or the disk is full."""
        needed = max(size_bytes, 0) + _ENTRY_BYTES
        self._left -= needed
        if self._left < 0:
            raise ValueError(f"{self._what} is larger than {self._max_bytes / (1 << 30):g} GiB")
        free_bytes, kept, _ = disk.room(self._folder)
        if needed + kept > free_bytes:
            raise disk.NoSpace(f"not enough disk space for {self._what}: {kept >> 20} MiB must stay free")


class Tree:
    """A root file system that is built by applying layers to the directory `root`."""

    def __init__(self, root: Path, max_bytes: int = MAX_BYTES) -> None:
        self._root = root
        self._quota = DiskQuota(root, max_bytes)
        self._made: set[str] = set()
        """The paths that the current layer has created, including their parent directories."""
        self._folder_times: dict[Path, float] = {}
        self._last_folder: tuple[str, str] | None = None
        """The directory that the previous entry created or added a new file to, as named and as resolved.

        Any other entry may add or remove a link, and so change where the name leads.
        """

    def apply(self, layer: IO[bytes]) -> None:
        """Apply the next layer. Raise tar_streams.DAMAGED, ValueError or OSError."""
        self._made.clear()
        self._last_folder = None
        for entry, content in tar_streams.read_entries(layer):
            if "\0" in entry.name + entry.linkname:
                raise ValueError(f"the layer entry {entry.name!r} has a NUL character in its name or target")
            self._quota.take(entry.size)
            if not self._add_to_last_folder(entry, content):
                self._last_folder = None
                self._apply(entry, content)

    def finish(self) -> None:
        """Set the modification times of directories, which must come last because adding entries changes
        them.
        """
        for path, at in self._folder_times.items():
            if resolve_in_root(self._root, str(path.relative_to(self._root))) == path and path.is_dir():
                os.utime(path, (at, at))

    def _add_to_last_folder(self, entry: tarfile.TarInfo, content: Iterable[bytes]) -> bool:
        """Add a new file to the last directory without resolving its path, or return False."""
        parent, _, name = entry.name.rpartition("/")
        if self._last_folder is None or self._last_folder[0] != parent:
            return False
        if not entry.isfile() or name in _NO_NAMES or name.startswith(_WHITEOUT):
            return False
        path = f"{self._last_folder[1]}/{name}"
        try:
            _create_file(path, entry, content)
        except FileExistsError:
            return False
        self._made.add(path)
        return True

    def _apply(self, entry: tarfile.TarInfo, content: Iterable[bytes]) -> None:
        name = PurePosixPath("/", entry.name).name
        folder = resolve_in_root(self._root, str(PurePosixPath(entry.name).parent))
        if name == _OPAQUE:
            self._whiteout_children(folder)
        elif name.startswith(_RESERVED):
            return
        elif name.startswith(_WHITEOUT):
            self._whiteout(folder / _checked(name.removeprefix(_WHITEOUT)))
        elif name:
            path = folder / _checked(name)
            if self._depth(path) > _MAX_DEPTH:
                raise ValueError(f"an image layer has a path of more than {_MAX_DEPTH} levels")
            self._record(path)
            self._extract(entry, content, path)

    def _depth(self, path: Path) -> int:
        return len(path.parts) - len(self._root.parts)

    def _record(self, path: Path) -> None:
        while path != self._root and str(path) not in self._made:
            self._made.add(str(path))
            path = path.parent

    def _whiteout(self, path: Path) -> None:
        """Apply a whiteout: remove what lower layers put at `path`, but keep this layer's entries."""
        if str(path) not in self._made:
            _remove(path)
        else:
            self._whiteout_children(path)

    def _whiteout_children(self, folder: Path) -> None:
        if folder.is_dir() and not folder.is_symlink():
            for each in folder.iterdir():
                self._whiteout(each)

    def _make_folder(self, folder: Path) -> None:
        """Create and charge the directories that a layer implies without an entry of their own."""
        if not folder.is_dir():
            self._make_folder(folder.parent)
            self._quota.take(0)
            folder.mkdir()

    def _extract(self, entry: tarfile.TarInfo, content: Iterable[bytes], path: Path) -> None:
        """Create an entry at its resolved path. Skip devices and FIFOs, as each task gets its own /dev."""
        self._make_folder(path.parent)
        if entry.isdir():
            self._extract_folder(entry, path)
        elif entry.isfile():
            self._extract_file(entry, content, path)
        elif entry.issym():
            _remove(path)
            path.symlink_to(entry.linkname)
            _set_metadata(path, entry)
        elif entry.islnk():
            to = PurePosixPath("/", entry.linkname)
            if (source_path := resolve_in_root(self._root, str(to.parent)) / to.name) != path:
                if str(source_path) not in self._made:  # overlayfs copies a lower layer's file
                    self._quota.take(source_path.lstat().st_size)
                _remove(path)
                os.link(source_path, path, follow_symlinks=False)

    def _extract_folder(self, entry: tarfile.TarInfo, path: Path) -> None:
        try:
            path.mkdir()
        except FileExistsError:
            if path.is_symlink() or not path.is_dir():
                path.unlink()
                path.mkdir()
        else:
            if self._depth(path) < _MAX_DEPTH:
                self._last_folder = entry.name, str(path)
        self._folder_times[path] = entry.mtime
        _set_metadata(path, entry)

    def _extract_file(self, entry: tarfile.TarInfo, content: Iterable[bytes], path: Path) -> None:
        try:
            _create_file(path, entry, content)
        except FileExistsError:
            _remove(path)
            _create_file(path, entry, content)
        else:
            parent, _, name = entry.name.rpartition("/")
            if name == path.name:  # not so for "a/b/."
                self._last_folder = parent, str(path.parent)


def _create_file(path: Path | str, entry: tarfile.TarInfo, content: Iterable[bytes]) -> None:
    """Write a regular file. Raise FileExistsError if anything is at `path`, even a dangling link."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for piece in content:
            written = 0
            while written < len(piece):
                written += os.write(file, piece[written:])
        _set_metadata(file, entry)
    finally:
        os.close(file)


def _set_metadata(file: Path | int, entry: tarfile.TarInfo) -> None:
    """Set a file's owner, mode, capabilities and time. The owner is first, as chown clears setuid bits."""
    follow = isinstance(file, int)  # Python requires it for a descriptor
    try:
        os.chown(file, entry.uid, entry.gid, follow_symlinks=follow)
        if not entry.issym():
            os.chmod(file, entry.mode & 0o7777)
        if entry.isfile() and (raw := entry.pax_headers.get(f"SCHILY.xattr.{_CAPABILITIES}")):
            os.setxattr(file, _CAPABILITIES, raw.encode("utf-8", "surrogateescape"))
        os.utime(file, (entry.mtime, entry.mtime), follow_symlinks=follow)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"the layer entry {entry.name!r} has an invalid owner or time") from error


def _checked(name: str) -> str:
    if name in _NO_NAMES:
        raise ValueError("an image layer has an entry or whiteout named '', '.' or '..'")
    return name


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
