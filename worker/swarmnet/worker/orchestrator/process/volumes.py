"""Named volumes of tasks that are processes: a folder each, which stays when its tasks are gone. Its labels
are in a file beside it."""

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
from swarmnet.host.files import replace_file

_REMOVED: Final = ".removed-"
"""Names of volumes begin with a letter or digit."""
MODE: Final = 0o755
"""The mode of a new volume, as in docker: a task may have several users."""


class NamedVolumes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._making = Lock()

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
        """The volume's folder. One that exists keeps the labels that it has."""
        path = self.folder / name
        with self._making:
            if not path.exists():
                self.folder.mkdir(parents=True, exist_ok=True)
                self._file(name).unlink(missing_ok=True)  # of one that was removed, or never made
                if labels:
                    replace_file(self._file(name), json.dumps(dict(labels)).encode())
                fresh = self.folder / f".{name}:new"
                fresh.mkdir(exist_ok=True)
                fresh.chmod(MODE)
                fresh.rename(path)
        return path

    def _labels(self, name: str) -> dict[str, str]:
        try:
            labels: dict[str, str] = json.loads(self._file(name).read_bytes())
        except FileNotFoundError:
            return {}
        return labels

    def _file(self, name: str) -> Path:
        """Where the volume's labels are. No volume's name has a colon."""
        return self.folder / f".{name}:labels"

    def take_away(self, name: str, is_used: Callable[[], bool]) -> bool:
        """Nobody finds it any more; `sweep` removes what it had. False if there is none; InUse. A task that
        begins meanwhile gets a new one."""
        with self._making:
            if not any(each.name == name for each in self.list()):
                return False
            if is_used():
                raise InUse(f"volume {name} is in use")
            (self.folder / name).rename(self.folder / f"{_REMOVED}{secrets.token_hex(8)}")
            self._file(name).unlink(missing_ok=True)
        return True

    def sweep(self) -> None:
        """Blocks for as long as the files take. What somebody else removes at the same time is no error."""
        for each in self.folder.glob(f"{_REMOVED}*"):
            shutil.rmtree(each, ignore_errors=True)
