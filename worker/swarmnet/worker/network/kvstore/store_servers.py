"""The addresses at which the cluster store answers, which are closed to containers.

They are those of --cluster-store and of the members that the store names. They are saved, so that they stay
closed if the worker starts while DNS or the store is down.
"""

import asyncio
import json
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.errors import InvalidArgument, Unavailable
from swarmnet.core.network.access import closed_store
from swarmnet.core.network.datapath.desired import StoreServer
from swarmnet.core.text import hostport
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.system import own_address
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.store import KeyValueStore

log = structlog.get_logger()

PERIOD_S: Final = 5.0
_FIRST_LOOKUP_S: Final = 2.0
_KEPT_S: Final = 600.0
"""How long an address stays closed after its name last had it. An answer may hold only some addresses."""


class StoreServers:
    """Keeps `closed` current, and calls `on_change` after it has changed."""

    def __init__(
        self, address: StoreAddress, store: KeyValueStore, file: Path, on_change: Callable[[], None]
    ) -> None:
        self._address, self._store, self._file, self._on_change = address, store, file, on_change
        self.closed: tuple[StoreServer, ...] = ()
        self._members: list[str] = []
        self._seen: dict[str, dict[str, float]] = {}
        """For each HOST:PORT, the monotonic time at which each of its IP addresses was last seen."""
        with suppress(OSError, ValueError, TypeError, AttributeError, InvalidArgument):
            given, members, found = json.loads(file.read_bytes())
            if not set(given).isdisjoint(address.servers):  # otherwise it was another store
                now = time.monotonic()
                self._seen = {name: {str(ip_address(e)): now for e in ips} for name, ips in found.items()}
                self._members = [hostport.with_port(each, 0) for each in members]
        self._writer = BackgroundWriter(self._write, "")

    async def start(self) -> None:
        """Find the first addresses. Only names without saved addresses delay the start, and not for long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_LOOKUP_S):
                await self._resolve(each for each in self._address.servers if each not in self._seen)
        self._update()

    async def run(self) -> None:
        """Follow the store's members, their names and this host's addresses. Never returns."""
        try:
            while True:
                with suppress(OSError):  # the host's addresses could not be listed
                    await self.refresh()
                await asyncio.sleep(PERIOD_S)
        finally:
            await self._writer.close()

    async def refresh(self) -> None:
        await asyncio.gather(self._resolve(self._names()), self._ask_store())
        self._update()

    def _names(self) -> set[str]:
        return {*self._address.servers, *self._members}

    async def _ask_store(self) -> None:
        with suppress(Unavailable):  # the registry reports it
            known, self._members = self._names(), sorted(await self._store.members()) or self._members
            await self._resolve(self._names() - known)

    async def _resolve(self, names: Iterable[str]) -> None:
        async def resolve(name: str) -> None:
            with suppress(OSError, UnicodeError):  # it keeps its addresses
                found, now = await _addresses_of(hostport.host_of(name)), time.monotonic()
                before = self._seen.get(name, {})
                kept = {ip: at for ip, at in before.items() if now - at < _KEPT_S}
                self._seen[name] = kept | dict.fromkeys(found, now)
                if not found <= before.keys():
                    self._update()  # a slow name must not delay the others

        await asyncio.gather(*map(resolve, names))

    def _update(self) -> None:
        names = self._names()
        self._seen = {name: ips for name, ips in self._seen.items() if name in names}
        found = {name: sorted(ips) for name, ips in self._seen.items()}
        self._writer.keep(json.dumps([self._address.servers, self._members, found], sort_keys=True))
        servers = (StoreServer(ip, hostport.split(name, 0)[1]) for name, ips in found.items() for ip in ips)
        if (closed := closed_store(servers, own_address.addresses(temporary=True))) != self.closed:
            self.closed = closed
            shown = [hostport.join(*each) for each in closed if each.address]
            log.info("cluster store closed to containers", servers=shown)
            self._on_change()

    def _write(self, text: str) -> None:
        replace_file(self._file, text.encode())


async def _addresses_of(host: str) -> set[str]:
    with suppress(ValueError):
        return {str(ip_address(host))}
    found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return {str(each[4][0]) for each in found}
