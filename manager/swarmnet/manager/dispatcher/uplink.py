"""Evidence on whether the leader's own network works, for when it hears no worker on another host."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing
from enum import Enum, auto
from typing import Final, Protocol

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.system import own_address

_PROBE_PERIOD_S: Final = 2.0


class Link(Enum):
    """What the leader knows about its connection to other hosts."""

    DOWN = auto()
    """Its interface has no carrier, or has lost the advertised address."""
    WORKS = auto()
    """Another manager is heard, or a silent worker's host answers that the worker has stopped."""
    UNKNOWN = auto()


class Uplink(Protocol):
    """The leader's connection to other hosts."""

    recovered: bool
    """The swarm has just lost its quorum, so workers that this leader never heard were probably lost too."""

    def is_local(self, worker: types.Node) -> bool:
        """Report whether the worker is on this host, so that hearing it proves nothing."""

    def check(self, silent: Sequence[str]) -> Link:
        """Return the current evidence without waiting. `silent` has gossip addresses that may be probed."""


class HostUplink:
    """The uplink of the manager `node_id`, which advertises the IP address `address`."""

    def __init__(
        self, node_id: str, address: str, hears_managers: Callable[[], bool], *, recovered: bool
    ) -> None:
        self.recovered = recovered
        self._node_id, self._address, self._hears_managers = node_id, address, hears_managers
        self._had_address = address in own_address.addresses()
        self._silent: Sequence[str] = ()
        self._asked = asyncio.Event()
        self._refused = False

    def is_local(self, worker: types.Node) -> bool:
        # A worker with another run directory is never recorded as this manager's.
        return worker.host_manager_id == self._node_id or worker.data_path_address == self._address

    def check(self, silent: Sequence[str]) -> Link:
        if self._is_down():
            return Link.DOWN
        if self._hears_managers():
            return Link.WORKS
        if silent:
            self._silent = silent
            self._asked.set()
        return Link.WORKS if self._refused else Link.UNKNOWN

    async def run(self) -> None:
        """Probe the silent workers while `check` asks for it. Never returns.

        Only a refusal counts. A worker that accepts is alive, and may be shut out by this host's firewall.
        """
        while True:
            await self._asked.wait()
            self._asked.clear()
            async with aclosing(probe_addresses(self._silent)) as results:
                async for _, port in results:
                    if port is Port.CLOSED:
                        self._refused = True
                        break
                else:
                    self._refused = False
            await asyncio.sleep(_PROBE_PERIOD_S)
            self._refused &= self._asked.is_set()

    def _is_down(self) -> bool:
        present = own_address.addresses()
        self._had_address |= self._address in present
        # Behind NAT, the interface is the one that leads to the public address.
        own = self._address if self._had_address else own_address.source_towards(self._address)
        return own not in present or not own_address.has_carrier(present[own])
