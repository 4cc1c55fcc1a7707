"""Extraction of image layers into a directory
(https://github.com/opencontainers/image-spec/blob/main/layer.md).

Layers are untrusted. No entry can escape the root through its name, a symbolic link or a hard link, or exceed
the disk space allowed for images.
"""

from __future__ import annotations

import os
import shutil
import tarfile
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

    def apply(self, layer: IO[bytes]) -> None:
        """Apply the next layer. Raise tar_streams.DAMAGED, ValueError or OSError."""
        self._made.clear()
        for archive, entry in tar_streams.read_entries(layer):
            if "\0" in entry.name + entry.linkname:
                raise ValueError(f"the layer entry {entry.name!r} has a NUL character in its name or target")
            self._quota.take(entry.size)
            self._apply(archive, entry)

    def finish(self) -> None:
        """Set the modification times of directories, which must come last because adding entries changes
        them.
        """
        for path, at in self._folder_times.items():
            if resolve_in_root(self._root, str(path.relative_to(self._root))) == path and path.is_dir():
                os.utime(path, (at, at))

    def _apply(self, archive: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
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
            if len(path.parts) - len(self._root.parts) > _MAX_DEPTH:
                raise ValueError(f"an image layer has a path of more than {_MAX_DEPTH} levels")
            self._record(path)
            self._extract(archive, entry, path)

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

    def _extract(self, archive: tarfile.TarFile, entry: tarfile.TarInfo, path: Path) -> None:
        self._make_folder(path.parent)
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
            if (source_path := resolve_in_root(self._root, str(to.parent)) / to.name) != path:
                if str(source_path) not in self._made:  # overlayfs copies a lower layer's file
                    self._quota.take(source_path.lstat().st_size)
                _remove(path)
                os.link(source_path, path, follow_symlinks=False)
            return
        else:
            return  # skip devices and FIFOs: each task gets its own /dev
        try:
            _set_metadata(path, entry)
        except (ValueError, OverflowError) as error:
            raise ValueError(f"the layer entry {entry.name!r} has an invalid owner or time") from error


def _set_metadata(path: Path, entry: tarfile.TarInfo) -> None:
    """Set a file's owner, mode, capabilities and time. The owner is first, as chown clears setuid bits."""
    os.lchown(path, entry.uid, entry.gid)
    if not entry.issym():
        path.chmod(entry.mode & 0o7777)
    if entry.isfile() and (raw := entry.pax_headers.get(f"SCHILY.xattr.{_CAPABILITIES}")):
        os.setxattr(path, _CAPABILITIES, raw.encode("utf-8", "surrogateescape"))
    os.utime(path, (entry.mtime, entry.mtime), follow_symlinks=False)


def _checked(name: str) -> str:
    if name in ("", ".", ".."):
        raise ValueError("an image layer has an entry or whiteout named '', '.' or '..'")
    return name


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
