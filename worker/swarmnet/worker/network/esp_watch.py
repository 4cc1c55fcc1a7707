"""Periodic probing of the kernel's ESP support while it is missing, since a module may be loaded later."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from swarmnet.worker.network.datapath.datapath import Capability

_POLL_S: Final = 10.0


class EspWatch:
    """Tracks the kernel's ESP capability by calling `probe`. `changed` is called when the result changes."""

    def __init__(self, probe: Callable[[], Awaitable[Capability]], changed: Callable[[], None]) -> None:
        self._probe = probe
        self._changed = changed
        self.capability = Capability(esp=False, reason="not probed yet")

    async def begin(self) -> None:
        self.capability = await self._probe()

    async def run(self) -> None:
        """Probe periodically, and return once the kernel supports ESP."""
        while not self.capability.esp:
            await asyncio.sleep(_POLL_S)
            before, self.capability = self.capability, await self._probe()
            if self.capability != before:
                self._changed()
