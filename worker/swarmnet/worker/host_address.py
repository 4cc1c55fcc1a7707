"""Tracking of the host's advertised address, which DHCP may change while the worker runs.

An address that the operator set never changes. A detected address is replaced immediately by a new address on
the same interface, or otherwise after a few seconds by the address that a new worker would detect.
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
"""The time to wait for a lost address to return, as it does during a DHCP renewal."""
_PERIOD_S: Final = 30.0
_GROUPS: Final = 0x10 | 0x100
"""RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR: rtnetlink(7)."""
_BUFFER_BYTES: Final = 1 << 16
_GUEST_KINDS: Final = frozenset({"veth", "tun"})
"""The link kinds of bridge ports that lead to containers and virtual machines, not to other hosts."""

Addresses: TypeAlias = Mapping[str, str]
"""Interface names by IP address."""


def read_addresses() -> Addresses:
    """Return the host's current IP addresses, each with the name of its interface."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        found = rtnetlink.list_addresses(netlink)
    return {each.address.partition("/")[0]: _interface_name(each.index) for each in found}


def _interface_name(index: int) -> str:
    """Return the name of one interface, or "" if it is gone. Listing thousands of links would be slow."""
    with suppress(OSError):
        return socket.if_indextoname(index)
    return ""


def detect() -> str:
    """Return the default route's source address, or else the host's only externally reachable address.

    Raise InvalidArgument if there is no clear choice.
    """
    address = own_address.detect(FLAG)
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        links = rtnetlink.list_links(netlink)
    link = read_addresses().get(address, "")
    if is_guest_bridge(link, links):
        raise InvalidArgument(
            f"cannot detect this host's address: there is no default route, and {address} on {link} is a "
            "bridge for containers or virtual machines",
            hint=f"Set the address with {FLAG} ADDR.",
        )
    return address


def with_current_address(config: Config) -> Config:
    """Return the configuration with a newly detected address if the host has lost the old one.

    Raise InvalidArgument if there is no clear choice.
    """
    if not config.detected or config.advertise in read_addresses():
        return config
    return config.at(detect())


def is_guest_bridge(name: str, links: Mapping[str, rtnetlink.Link]) -> bool:
    """Report whether the link is a bridge whose ports lead only to local containers or virtual machines."""
    bridge = links.get(name)
    return (
        bridge is not None
        and bridge.kind == "bridge"
        and all(each.kind in _GUEST_KINDS for each in links.values() if each.master == bridge.index)
    )


class AddressWatch:
    """Watches for the loss of the host's address.

    `on_moved` receives the new configuration when the address is replaced. `on_error` receives the reason
    while there is no usable address, and an empty string when there is one.
    """

    def __init__(
        self,
        config: Config,
        on_moved: Callable[[Config], Awaitable[None]],
        on_error: Callable[[str], None],
    ) -> None:
        self._config = config
        self._on_moved = on_moved
        self._on_error = on_error
        self._before: Addresses = {}
        """The host's addresses before the loss."""
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Follow changes of the host's address. Never returns."""
        with socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_ROUTE
        ) as events:
            events.bind((0, _GROUPS))
            loop = asyncio.get_running_loop()
            loop.add_reader(events, self._on_notification, events)
            try:
                while True:
                    try:
                        await self._until_lost()
                        await self._recover()
                    except OSError as error:
                        log.warning("failed to read the host's addresses", error=str(error))
                        await self._wait_for_change(_PERIOD_S)
            finally:
                loop.remove_reader(events)

    def check(self) -> None:
        """Request another check of the host's addresses."""
        self._changed.set()

    def _on_notification(self, notifications: socket.socket) -> None:
        """Discard the pending netlink notifications and request a check, which reads all addresses."""
        try:
            while notifications.recv(_BUFFER_BYTES):
                pass
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
        self.check()

    async def _until_lost(self) -> None:
        while not self._missing_address(now := read_addresses()):
            self._before = now
            self._on_error("")
            await self._wait_for_change(_PERIOD_S)

    async def _recover(self) -> None:
        """Wait until the host's lost IP address returns or is replaced."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT_S
        while missing := self._missing_address(now := read_addresses()):
            left_s = deadline - loop.time()
            if fresh := self._replacement(now, any_interface=left_s <= 0):
                self._config = self._config.at(fresh)
                log.warning("host address changed", lost=missing, now=fresh)
                await self._on_moved(self._config)
                return
            if left_s <= 0:
                self._on_error(
                    f"no interface here has {missing}, the address that other nodes send to: restore it, or "
                    f"restart swarmnet-worker with another {FLAG} or --data-path-addr"
                )
            await self._wait_for_change(left_s if left_s > 0 else _PERIOD_S)

    def _missing_address(self, now: Addresses) -> str:
        """Return a configured address that the host no longer has, or an empty string.

        An advertise address that the operator set is not checked, because it may be on a NAT gateway.
        """
        own = {self._config.data_path, *((self._config.advertise,) if self._config.detected else ())}
        return next(iter(sorted(own - now.keys())), "")

    def _replacement(self, now: Addresses, *, any_interface: bool) -> str:
        """Return a new IP address to advertise in place of the autodetected one that the host lost, or ""."""
        if not self._config.detected or self._config.advertise in now:
            return ""
        link = self._before.get(self._config.advertise)
        for address, name in now.items():
            if name == link and address not in self._before and ip_address(address).version == 4:
                return address
        if any_interface:
            with suppress(InvalidArgument):
                return detect()
        return ""

    async def _wait_for_change(self, longest_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self._changed.wait()
        self._changed.clear()
