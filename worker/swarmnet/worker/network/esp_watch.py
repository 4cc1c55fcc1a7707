"""Looks again whether this kernel can encrypt, while it cannot: a module may be loaded at any time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from swarmnet.worker.network.datapath.datapath import Capability

_LOOK_S: Final = 10.0


class EspWatch:
    """`look` tries it; `changed` is called when `run` has found something else than before."""

    def __init__(self, look: Callable[[], Awaitable[Capability]], changed: Callable[[], None]) -> None:
        self._look = look
        self._changed = changed
        self.capability = Capability(esp=False, reason="not probed yet")

    async def begin(self) -> None:
        self.capability = await self._look()

    async def run(self) -> None:
        """Returns once the kernel can."""
        while not self.capability.esp:
            await asyncio.sleep(_LOOK_S)
            before, self.capability = self.capability, await self._look()
            if self.capability != before:
                self._changed()
