"""A watch of the registers that resumes through all faults, and must deliver every write."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.client import Client
from swarmnet.core.errors import MissedChanges, Unavailable


class Watcher:
    def __init__(self, sockets: Sequence[str]) -> None:
        self._sockets = sockets
        self.seen: set[tuple[str, str, int]] = set()
        self.gaps: list[range] = []
        """The indexes for which the watch raised MissedChanges."""
        self._index = 0
        self._advanced = asyncio.Condition()

    async def run(self) -> None:
        async with Client(self._sockets) as swarm:
            after = 0
            while True:
                try:
                    with suppress(Unavailable):
                        async for event in swarm.watch(control.OBJECT_KIND_CONFIG, after=after):
                            if not after and self._index:
                                self.gaps.append(range(self._index + 1, event.index + 1))
                            after = await self._take(event)
                except MissedChanges:
                    after = 0

    async def _take(self, event: control.WatchEvent) -> int:
        if event.HasField("config"):
            self.seen.add((event.config.name, event.config.labels["value"], event.config.meta.version))
        async with self._advanced:
            self._index = event.index or self._index
            self._advanced.notify_all()
        return self._index

    async def reaches(self, index: int) -> bool:
        async with self._advanced:
            return await self._advanced.wait_for(lambda: self._index >= index)

    def missed(self, versions: Mapping[tuple[str, str], set[int]]) -> list[tuple[str, str, int]]:
        """Return the writes that clients were told of, and that the watch has passed in silence."""
        writes = {(*write, version) for write, each in versions.items() for version in each}
        return sorted(each for each in writes - self.seen if not any(each[2] in gap for gap in self.gaps))
