"""Named volumes of process tasks. Each is a directory that outlives its tasks, plus a labels file."""

from __future__ import annotations

import json
import secrets
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from threading import Lock
from typing import Final

from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.errors import InUse
from swarmnet.host.system.files import replace_file

_REMOVED: Final = ".removed-"
"""The name prefix of a volume that awaits deletion. Real volume names begin with a letter or digit."""
MODE: Final = 0o755
"""The mode of a new volume, as in docker: a task may have several users."""


class NamedVolumes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock = Lock()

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
                self.folder.mkdir(parents=True, exist_ok=True)
                self._labels_file(name).unlink(missing_ok=True)  # left by an interrupted removal or creation
                if labels:
                    replace_file(self._labels_file(name), json.dumps(dict(labels)).encode())
                fresh = self.folder / f".{name}:new"
                fresh.mkdir(exist_ok=True)
                fresh.chmod(MODE)
                fresh.rename(path)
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
            (self.folder / name).rename(self.folder / f"{_REMOVED}{secrets.token_hex(8)}")
            self._labels_file(name).unlink(missing_ok=True)
        return True

    def sweep(self) -> None:
        """Delete the files of removed volumes. This blocks, and is safe to call concurrently."""
        for each in self.folder.glob(f"{_REMOVED}*"):
            shutil.rmtree(each, ignore_errors=True)
