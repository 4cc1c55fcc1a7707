"""Detection of low disk space in the worker's state directory, for the report to the managers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from swarmnet.host.system import disk

_POLL_S: Final = 30.0
_MARGIN: Final = 1.1
"""The hysteresis: the warning clears only at this multiple of the limit, so that it does not flap."""


class DiskWatch:
    """Polls free disk space. `warning` is empty unless space is low; `changed` is called when it changes."""

    def __init__(self, folder: Path, changed: Callable[[], None]) -> None:
        self._folder = folder
        self._changed: Callable[[], None] = lambda: None
        self.warning = ""
        self.check()
        self._changed = changed  # only now, because it reads this object

    def check(self) -> None:
        room = disk.room(self._folder)
        enough = room.low_bytes * (_MARGIN if self.warning else 1.0)
        before, self.warning = self.warning, ""
        if room.free_bytes < enough:
            self.warning = f"less than {room.low_bytes >> 20} MiB are free on the disk of {self._folder}"
        if self.warning != before:
            self._changed()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self.check()
