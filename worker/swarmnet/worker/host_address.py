"""The address at which others reach this host, for as long as the worker runs: DHCP may give another one.

An address that was named stays as it is named. One that was found goes with the host: to a new address of the
same interface at once, and otherwise, some seconds later, to the one that a new worker would find.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final, TypeAlias

import structlog

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address
from swarmnet.worker.config import Config
from swarmnet.worker.network.netlink import rtnetlink
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink

log = structlog.get_logger()

FLAG: Final = "--advertise-addr"
TIMEOUT_S: Final = 5.0
"""An address may be taken away and given again at once, as when DHCP renews it."""
_PERIOD_S: Final = 30.0
_GROUPS: Final = 0x10 | 0x100
"""RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR: rtnetlink(7)."""
_LARGEST: Final = 1 << 16
_GUESTS: Final = frozenset({"veth", "tun"})
"""The ports of a bridge that leads to containers and virtual machines, and not to other hosts."""

Addresses: TypeAlias = Mapping[str, str]
"""The name of the interface that has it, by address."""


def read_addresses() -> Addresses:
    """This host's addresses as the kernel has them now, with the names of their links."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        found = rtnetlink.list_addresses(netlink)
    return {each.address.partition("/")[0]: _name_of(each.index) for each in found}


def _name_of(index: int) -> str:
    """Asks for this link alone: starts of tasks change addresses, and there may be thousands of links."""
    with suppress(OSError):  # it has gone meanwhile
        return socket.if_indextoname(index)
    return ""


def detect() -> str:
    """The default route's source address, else the only one that other hosts may reach. InvalidArgument if
    neither is clear."""
    address = own_address.detect(FLAG)
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        links = rtnetlink.list_links(netlink)
    link = read_addresses().get(address, "")
    if is_for_guests(link, links):
        raise InvalidArgument(
            f"cannot choose an address of this host: no default route, and {address} of {link} is for guests",
            hint=f"Name one with {FLAG} ADDR.",
        )
    return address


def refreshed(config: Config) -> Config:
    """The configuration, with the address that the host has now if it has lost the detected one.
    InvalidArgument if the new address is not clear."""
    if not config.found or config.advertise in read_addresses():
        return config
    return config.at(detect())


def is_for_guests(name: str, links: Mapping[str, rtnetlink.Link]) -> bool:
    """Whether it is a bridge without a port to other hosts."""
    bridge = links.get(name)
    return (
        bridge is not None
        and bridge.kind == "bridge"
        and all(each.kind in _GUESTS for each in links.values() if each.master == bridge.index)
    )


class Home:
    """`moved` is called with what the worker is to go by when the host has another address; `troubled` with
    what is wrong while there is none, and with nothing once all is well."""

    def __init__(
        self,
        config: Config,
        moved: Callable[[Config], Awaitable[None]],
        troubled: Callable[[str], None],
    ) -> None:
        self._config = config
        self._moved = moved
        self._troubled = troubled
        self._before: Addresses = {}
        """The addresses of the time when all was well."""
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Follows the changes of this host's address. Never returns."""
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_ROUTE) as news:
            news.bind((0, _GROUPS))
            loop = asyncio.get_running_loop()
            loop.add_reader(news, self._hear, news)
            try:
                while True:
                    try:
                        await self._until_lost()
                        await self._find()
                    except OSError as error:
                        log.warning("addresses of this host not read", error=str(error))
                        await self._change(_PERIOD_S)
            finally:
                loop.remove_reader(news)

    def look(self) -> None:
        """Addresses may have changed."""
        self._changed.set()

    def _hear(self, notifications: socket.socket) -> None:
        """What has changed does not matter: all addresses are read."""
        try:
            while notifications.recv(_LARGEST):
                pass
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
        self.look()

    async def _until_lost(self) -> None:
        while not self._lacks(now := read_addresses()):
            self._before = now
            self._troubled("")
            await self._change(_PERIOD_S)

    async def _find(self) -> None:
        """Returns when the address is there again, or the host has another one."""
        loop = asyncio.get_running_loop()
        patient_until = loop.time() + TIMEOUT_S
        while lacking := self._lacks(now := read_addresses()):
            left_s = patient_until - loop.time()
            if fresh := self._successor(now, any_will_do=left_s <= 0):
                self._config = self._config.at(fresh)
                log.warning("this host has another address", lost=lacking, now=fresh)
                await self._moved(self._config)
                return
            if left_s <= 0:
                self._troubled(
                    f"no interface here has {lacking}, the address to which others send: give it back, or "
                    f"start swarmnet-worker with another {FLAG} or --data-path-addr"
                )
            await self._change(left_s if left_s > 0 else _PERIOD_S)

    def _lacks(self, now: Addresses) -> str:
        """The address that others use and this host has not; empty if it has all. A named one that leads here
        through a NAT is none of the host's."""
        own = {self._config.data_path, *((self._config.advertise,) if self._config.found else ())}
        return next(iter(sorted(own - now.keys())), "")

    def _successor(self, now: Addresses, *, any_will_do: bool) -> str:
        """The address to use instead; empty if there is none, or only a named address is lost."""
        if not self._config.found or self._config.advertise in now:
            return ""
        link = self._before.get(self._config.advertise)
        for address, name in now.items():
            if name == link and address not in self._before and ip_address(address).version == 4:
                return address
        if any_will_do:
            with suppress(InvalidArgument):
                return detect()
        return ""

    async def _change(self, longest_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self._changed.wait()
        self._changed.clear()
