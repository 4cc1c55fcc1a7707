"""The network faults of all machines, applied to the lab."""

import asyncio
from dataclasses import dataclass

from swarmnet.lab import Lab


@dataclass(frozen=True, slots=True)
class Cut:
    """Drops the packets from `sources` to `target`."""

    sources: tuple[str, ...]
    target: str

    def apply(self, lab: Lab) -> None:
        lab.partition(self.sources, [self.target], one_way=True)


@dataclass(frozen=True, slots=True)
class Impairment:
    host: str
    loss: float
    delay_s: float

    def apply(self, lab: Lab) -> None:
        lab.impair(self.host, loss=self.loss, delay_s=self.delay_s)


@dataclass(frozen=True, slots=True)
class Unplugged:
    host: str

    def apply(self, lab: Lab) -> None:
        lab.disconnect(self.host)


LinkFault = Cut | Impairment | Unplugged


class Network:
    """Overlapping faults. A lab heals all at once, so those that last are applied again afterwards."""

    def __init__(self, lab: Lab) -> None:
        self.wanted: dict[str, dict[object, LinkFault]] = {host.name: {} for host in lab.hosts}
        """Each machine's faults, by token."""
        self._lab = lab
        self._applied: set[LinkFault] = set()
        self._settling = asyncio.Lock()

    async def settle(self) -> None:
        async with self._settling:
            wanted = {fault for faults in self.wanted.values() for fault in faults.values()}
            if wanted != self._applied:
                await asyncio.to_thread(self._apply, wanted)

    def _apply(self, wanted: set[LinkFault]) -> None:
        if not self._applied <= wanted:
            self._lab.heal()
            self._applied = set()
        for fault in wanted - self._applied:
            fault.apply(self._lab)
        self._applied = wanted
