"""The fleet of release 0.1.0, adapted to today's commands. It runs in that release's environment.

The `bench` and `swarmnet` packages that it imports are therefore the release's own.
"""

from __future__ import annotations

import asyncio
import gc
import random
import time
from importlib import import_module
from typing import Any

released: Any = import_module("bench.gossip_fleet")
probe_phase = import_module("swarmnet.core.gossip.turns")._phase  # noqa: SLF001 - private in that release


class Fleet(released.Fleet):  # type: ignore[misc]
    async def start(self, *, nodes: int, timeout_s: float, **_: Any) -> Any:
        return await super().start(nodes=nodes, patience_s=timeout_s)

    async def kill(self, *, timeout_s: float) -> Any:
        """Stop a node halfway between two probes of it, as gossip_fleet.py does."""
        victim = self.nodes.pop(random.randrange(len(self.nodes)))
        await asyncio.sleep(1 + (probe_phase(victim.node_id) + 0.5 - time.time()) % 1)
        began = time.perf_counter()
        await victim.shell.stop()
        return {"s": await self._until(lambda: self._gone(victim), began, timeout_s)}


if __name__ == "__main__":
    gc.freeze()  # as in the release's worker
    gc.set_threshold(700, 10, 250)
    released.Fleet = Fleet
    released.main()
