"""A simulated power failure, which only data synced with fsync survives."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest


class Power:
    """A record of the durable state of a directory tree.

    As in fsync(2), content is durable once the file is synced, and a name once its directory is synced.
    """

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._root = root
        self._contents: dict[int, bytes] = {}
        self._names: dict[Path, dict[str, int]] = {root: {}}
        monkeypatch.setattr(os, "fsync", self._sync)

    def _sync(self, descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path.is_dir():
            self._names[path] = {each.name: each.stat().st_ino for each in path.iterdir()}
        else:
            self._contents[path.stat().st_ino] = path.read_bytes()

    def cut(self) -> None:
        """Simulate a power failure: discard everything that was not synced."""
        names, self._names = self._names, {}
        contents, self._contents = self._contents, {}
        shutil.rmtree(self._root)
        self._restore(self._root, names, contents)

    def _restore(self, folder: Path, names: dict[Path, dict[str, int]], contents: dict[int, bytes]) -> None:
        """Recreate the durable files of `folder`, and record them as durable under their new inodes."""
        folder.mkdir()
        for name, inode in names.get(folder, {}).items():
            path = folder / name
            if inode in contents:
                path.write_bytes(contents[inode])
                self._contents[path.stat().st_ino] = contents[inode]
            else:
                self._restore(path, names, contents)
        self._names[folder] = {each.name: each.stat().st_ino for each in folder.iterdir()}
