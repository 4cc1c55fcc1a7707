"""Volumes of process tasks. A named volume is a directory that outlives its tasks, plus a labels file."""

import json
import os
import secrets
import shutil
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.errors import InUse
from swarmnet.host.system.files import make_folder, replace_file, sync_folder
from swarmnet.host.system.libc import syncfs
from swarmnet.worker.orchestrator.images import merged
from swarmnet.worker.orchestrator.removal import check_unmounted, remove_tree, rename_unless_full, sweep_tree
from swarmnet.worker.orchestrator.shim.task_mounts import open_beneath

_REMOVED: Final = ".removed-"
"""The name prefix of a volume that awaits deletion. Real volume names begin with a letter or digit."""
MODE: Final = 0o755
"""The mode of a new volume, as in docker: a task may have several users."""
_FILL_LOCKS: Final[WeakValueDictionary[Path, Lock]] = WeakValueDictionary()
_FILL_LOCKS_LOCK: Final = Lock()


class Folder(NamedTuple):
    """A volume's directory, its mounted part, and the image's directory that fills that if it is empty."""

    path: Path
    subpath: str
    source: merged.Entry


class NamedVolumes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock = Lock()

    def names(self, used: Collection[str]) -> list[str] | None:
        """Return the names of the volumes that were `used` or have files, or None if the disk is unreadable.

        A rejected task leaves an empty volume, which must not draw its successors to this node.
        """
        try:
            named = (each for each in self.folder.iterdir() if not each.name.startswith("."))
            return [each.name for each in named if each.name in used or has_files(each)]
        except OSError as error:
            return [] if isinstance(error, FileNotFoundError) else None

    def list(self) -> list[Volume]:
        if not self.folder.is_dir():
            return []
        return [
            Volume(
                name=folder.name, executor="process", mountpoint=str(folder), labels=self._labels(folder.name)
            )
            for folder in self.folder.iterdir()
            if not folder.name.startswith(".")
        ]

    def make(self, name: str, labels: Mapping[str, str]) -> Path:
        """Create the volume if needed and return its directory. An existing volume keeps its labels."""
        path = self.folder / name
        with self._lock:
            if not path.exists():
                make_folder(self.folder)
                self._labels_file(name).unlink(missing_ok=True)  # left by an interrupted removal or creation
                if labels:
                    replace_file(self._labels_file(name), json.dumps(dict(labels)).encode())
                fresh = self.folder / f".{name}:new"
                fresh.mkdir(exist_ok=True)
                fresh.chmod(MODE)
                fresh.rename(path)
                sync_folder(self.folder)  # a task can sync its files, but not the volume's own name
        return path

    def _labels(self, name: str) -> dict[str, str]:
        try:
            labels: dict[str, str] = json.loads(self._labels_file(name).read_bytes())
        except FileNotFoundError:
            return {}
        return labels

    def _labels_file(self, name: str) -> Path:
        """Return the path of the volume's labels file. Volume names cannot contain a colon."""
        return self.folder / f".{name}:labels"

    def mark_removed(self, name: str, is_used: Callable[[], bool]) -> bool:
        """Rename a volume for `sweep` to delete, and report whether it existed. Raise InUse if it is in use.

        A task that starts afterwards gets a new, empty volume.
        """
        with self._lock:
            if not any(each.name == name for each in self.list()):
                return False
            if is_used():
                raise InUse(f"volume {name} is in use")
            check_unmounted(self.folder / name, f"volume {name}")
            for each in list(self.folder.glob(f".{name}:*cop*")):  # see `_staging`
                shutil.rmtree(each, ignore_errors=True)
            if not rename_unless_full(self.folder / name, self.folder / f"{_REMOVED}{secrets.token_hex(8)}"):
                remove_tree(self.folder / name)
            self._labels_file(name).unlink(missing_ok=True)
        return True

    def sweep(self) -> None:
        """Delete the files of removed volumes. This blocks, and is safe to call concurrently."""
        for each in self.folder.glob(f"{_REMOVED}*"):
            sweep_tree(each)


def has_files(volume: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(volume) as entries:
        return any(entries)
    return False


def prepare(
    volume: Path, source: merged.Entry, user: tuple[int, int], *, durable: bool, subpath: str = ""
) -> None:
    """Create a volume's directory if needed, and fill it or its `subpath`, if empty, from `source`.

    A directory that is still empty and owned by root is given to `user`. With `durable`, a power failure
    cannot leave incomplete files in the volume.
    """
    with _FILL_LOCKS_LOCK:
        lock = _FILL_LOCKS.setdefault(volume, Lock())
    with lock, ExitStack() as opened:
        if not volume.exists():
            volume.mkdir(parents=True)
            volume.chmod(MODE)
        if (folder := _open_subpath(volume, subpath, opened) if subpath else volume) is None:
            return
        partial, complete = _staging(volume, subpath)
        if source and source[0].is_dir() and not complete.exists() and not any(folder.iterdir()):
            shutil.rmtree(partial, ignore_errors=True)
            try:
                _copy(source, partial, {})
            except OSError:
                shutil.rmtree(partial, ignore_errors=True)  # it may have filled the disk
                raise
            if durable and any(partial.iterdir()):
                _sync(partial)
            if folder.stat().st_uid == 0:
                _copy_metadata(source[0], f"{folder}/")  # the slash leads through a descriptor's link
            partial.rename(complete)
        if complete.exists():  # move the entries singly: a running task may have the directory mounted
            for each in complete.iterdir():
                if not os.path.lexists(folder / each.name):
                    each.rename(folder / each.name)
            shutil.rmtree(complete)
        if folder.stat().st_uid == 0 and not any(folder.iterdir()):
            os.chown(folder, *user)


def _open_subpath(volume: Path, subpath: str, opened: ExitStack) -> Path | None:
    """Return a path to a directory in a volume that no task can redirect, or None if there is none.

    The shim then mounts a file, or reports what is wrong.
    """
    opened.callback(os.close, root := os.open(volume, os.O_PATH))
    try:
        opened.callback(os.close, found := open_beneath(root, f"{subpath}/"))
    except OSError:
        return None
    return Path(f"/proc/self/fd/{found}")


def _staging(volume: Path, subpath: str = "") -> tuple[Path, Path]:
    """Return the directories that hold an image's files for a volume during the copy, and after it."""
    name = f".{volume.name}:{sha256(subpath.encode()).hexdigest()[:16] if subpath else ''}"
    return volume.with_name(f"{name}copying"), volume.with_name(f"{name}copied")


def _copy(entry: merged.Entry, target: Path, copies: dict[int, Path]) -> None:
    """Copy a tree with its owners, modes, links and extended attributes. `copies` has the files by inode."""
    source = entry[0]
    if source.is_symlink():  # `copyfile` would examine its target on the host, such as /dev/stderr
        target.symlink_to(os.readlink(source))
    elif source.is_file():
        if (first := copies.setdefault(source.stat().st_ino, target)) != target:
            target.hardlink_to(first)
            return
        shutil.copyfile(source, target)
    elif source.is_dir():
        target.mkdir()
        for each in merged.children(entry):
            _copy(each, target / each[0].name, copies)
    elif source.is_fifo():
        os.mkfifo(target, 0o600)
    else:
        return  # a device or socket
    _copy_metadata(source, target)


def _copy_metadata(source: Path, target: Path | str) -> None:
    status = source.lstat()
    os.lchown(target, status.st_uid, status.st_gid)  # first, because it clears setuid bits and capabilities
    shutil.copystat(source, target, follow_symlinks=False)
    with suppress(OSError):  # the file system may have no extended attributes
        for name in os.listxattr(target, follow_symlinks=False):
            if name.startswith(merged.ATTRIBUTES):
                os.removexattr(target, name, follow_symlinks=False)


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        syncfs(descriptor)
    finally:
        os.close(descriptor)
