"""Tells the managers in time that the disk of this worker's state directory is nearly full."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from swarmnet.host.system import disk

_LOOK_S: Final = 30.0
_MARGIN: Final = 1.1
"""The trouble ends when this many times the limit is free, so that single files do not change the report."""


class DiskWatch:
    """`trouble` is empty while there is room; `changed` is called when it is another one."""

    def __init__(self, folder: Path, changed: Callable[[], None]) -> None:
        self._folder = folder
        self._changed = changed
        self.trouble = ""
        self.look()

    def look(self) -> None:
        room = disk.room(self._folder)
        enough = room.low_bytes * (_MARGIN if self.trouble else 1.0)
        before, self.trouble = self.trouble, ""
        if room.free_bytes < enough:
            self.trouble = f"less than {room.low_bytes >> 20} MiB are free on the disk of {self._folder}"
        if self.trouble != before:
            self._changed()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_S)
            self.look()
