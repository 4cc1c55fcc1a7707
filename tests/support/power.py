"""A simulated power failure, which only data synced with fsync or fdatasync survives."""

import os
import shutil
import stat
import threading
import weakref
from contextlib import suppress
from pathlib import Path

import pytest

Files = dict[str, bytes | None]
"""The contents of a tree by relative path, parents first. A directory has None."""


class Power:
    """A record of the durable state of a directory tree, taken from this process's sync calls.

    As in fsync(2), content is durable once the file is synced, and a name once its directory is synced.
    """

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._root, self._monkeypatch = root, monkeypatch
        self._lock = threading.RLock()
        self._synced: dict[int, bytes | dict[str, int]] = {}
        """The content of each file and the entries of each directory, by inode."""
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, lambda descriptor: self._sync(Path(f"/proc/self/fd/{descriptor}")))

    def survivors(self, below: str = "") -> Files:
        """Return the files that a power failure would leave now, of those whose path starts with `below`."""

        def walk(inode, prefix):
            for name, child in self._synced[inode].items():
                is_folder = isinstance(content := self._synced[child], dict)
                yield prefix + name, None if is_folder else content
                if is_folder:
                    yield from walk(child, f"{prefix}{name}/")

        with self._lock:
            return {path: each for path, each in walk(self._inode(self._root), "") if path.startswith(below)}

    def unsynced(self, *below: str) -> list[str]:
        """Return the paths that a power failure would create, delete or change now."""
        present = {
            name: None if each.is_dir() else each.read_bytes()
            for each in self._root.rglob("*")
            if (name := str(each.relative_to(self._root))).startswith(below or "")
        }
        changed = {name for name, _ in present.items() ^ self.survivors().items()}
        return sorted(name for name in changed if name.startswith(below or ""))

    def before_removal(self, name: str) -> list[Files]:
        """Return a list that gets the survivors just before each removal of a file of this name.

        The removal can reach the disk at once, ahead of every change that was not synced.
        """
        seen, unlink = [], os.unlink

        def observed(path, **options):
            if Path(path).name == name and os.path.lexists(path):
                seen.append(self.survivors())
            unlink(path, **options)

        self._monkeypatch.setattr(os, "unlink", observed)
        return seen

    def sync_all(self, _descriptor: int = -1) -> None:
        """Make the whole tree durable, like syncfs(2)."""
        for path in (self._root, *self._root.rglob("*")):
            self._sync(path)

    def cut(self) -> None:
        """Simulate a power failure: discard everything that was not synced."""
        files = self.survivors()
        shutil.rmtree(self._root)
        write_tree(self._root, files)
        self.sync_all()

    def _sync(self, path: Path) -> None:
        with self._lock:
            if path.is_file():
                self._synced[self._inode(path)] = path.read_bytes()
            elif path.is_dir():
                entries = self._synced[self._inode(path)] = {}
                for each in path.iterdir():
                    with suppress(FileNotFoundError):  # another thread has renamed it
                        entries[each.name] = self._inode(each)

    def _inode(self, path: Path) -> int:
        """Return a file's inode, and keep it open, so that no later file gets the same number."""
        status = os.fstat(descriptor := os.open(path, os.O_PATH))
        if status.st_ino in self._synced:
            os.close(descriptor)
        else:
            weakref.finalize(self, os.close, descriptor)
            self._synced[status.st_ino] = {} if stat.S_ISDIR(status.st_mode) else b""
        return status.st_ino


def write_tree(folder: Path, files: Files) -> None:
    folder.mkdir()
    for name, content in files.items():
        if content is None:
            (folder / name).mkdir()
        else:
            (folder / name).write_bytes(content)
