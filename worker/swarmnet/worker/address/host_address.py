"""Tracking of the host's advertised address, which DHCP may change while the worker runs.

An address that the operator set never changes, except a public one that the worker is told to follow.
A detected address is replaced immediately by a new address on the same interface, or otherwise after a few
seconds by the address that a new worker would detect. A worker that is tied to an interface stays on it, and
the IP version never changes.
"""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import structlog

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.node import address_choice
from swarmnet.host.node.address_choice import Choice
from swarmnet.host.system import own_address
from swarmnet.host.system.stalls import Stalled
from swarmnet.worker.address import public_address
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


def detect(version: int = 0) -> str:
    """Return the default route's source address, or else the host's only externally reachable address.

    Raise InvalidArgument if there is no clear choice.
    """
    address = own_address.detect(FLAG, version)
    link = own_address.addresses().get(address, "")
    if is_guest_bridge(link, _links()):
        raise InvalidArgument(
            f"cannot detect this host's address: there is no default route, and {address} on {link} is a "
            "bridge for containers or virtual machines",
            hint=f"Set the address with {FLAG} ADDR.",
        )
    return address


class Chosen(NamedTuple):
    """A worker's addresses. The fields are those of `Config`."""

    advertise: str
    data_path: str
    data_path_advertise: str
    detected: frozenset[str]
    interface: str
    interface_named: bool
    provisional: bool
    assumes_nat: bool


def choose(state_dir: Path, advertise: str, data_path: str, public: str, *, store_mode: bool) -> Chosen:
    """Complete the values of --advertise-addr, --data-path-addr and --data-path-advertise-addr (`public`).

    Raise InvalidArgument for a bad value, or if an address is needed and there is no clear choice.
    """
    advertise, interface = own_address.resolve(advertise, FLAG) if advertise else ("", "")
    data_path = data_path and own_address.resolve(data_path, "--data-path-addr")[0]
    public = public and own_address.validate(public, "--data-path-advertise-addr")
    local, assumes_nat = Choice(advertise, interface), False
    if interface:
        advertise = ""
    elif not advertise:
        advertise = "" if data_path else public
        local = address_choice.at_start(
            state_dir, detect, own_address.version_of(advertise) if advertise else 0
        )
    # Store mode does not watch the addresses, so it could not correct a wrong assumption.
    elif not data_path and not store_mode and _is_behind_nat(state_dir, advertise):
        public, assumes_nat = public or advertise, True
        with suppress(InvalidArgument):  # joining finds one
            local = address_choice.at_start(state_dir, detect, own_address.version_of(advertise))
        log.info("no interface has the advertised address; assuming 1:1 NAT", address=advertise)
    else:
        data_path = data_path or advertise
    source = data_path or local.address
    if public and source and own_address.version_of(public) != own_address.version_of(source):
        raise InvalidArgument(
            f"the advertised data path address {public} is IPv{own_address.version_of(public)}, but the "
            f"local address {source} is not",
            hint="Give --data-path-addr and --data-path-advertise-addr addresses of the same IP version.",
        )
    given = {"advertise": advertise, "data_path": data_path, "data_path_advertise": public or data_path}
    return Chosen(
        advertise or local.address,
        source,
        public or source,
        frozenset(name for name, value in given.items() if not value),
        local.interface,
        bool(interface),
        local.provisional and not advertise,
        assumes_nat,
    )


def _is_behind_nat(state_dir: Path, advertise: str) -> bool:
    """Report whether the address is not this host's. One that it had before is lost, or not up yet."""
    saved = address_choice.load(state_dir)
    return not own_address.is_local(advertise) and (saved is None or saved.address != advertise)


def with_current_address(config: Config) -> Config:
    """Return the configuration with a replacement for a detected address that the host has lost."""
    if not config.detected:
        return config
    return config.at(Choice(config.local, config.interface).current(detect).address)


async def for_joining(config: Config, given: Sequence[str], managers: Sequence[str]) -> Config:
    """Return the configuration with the address that reaches the `given` managers in place of a detected one.

    `managers` are the addresses that the managers advertise. They decide the IP version, and stand in for
    `given` ones that are loopback or of the other version.
    """
    if config.detected and not config.interface_named:
        hosts = map(hostport.host_of, managers) if "advertise" in config.detected else [config.advertise]
        versions = sorted(set(map(own_address.version_of, hosts)))
        for targets in (given, managers):
            if choice := await address_choice.towards(targets, versions, detect):
                provisional = choice.provisional and "advertise" in config.detected
                return replace(config.at(choice.address), interface=choice.interface, provisional=provisional)
    return with_current_address(config)


def remember(config: Config) -> None:
    """Save the addresses for the next start, blocking until they are durable."""
    public_address.save(config)
    if own_address.is_local(config.local):
        address_choice.save(config.state_dir, Choice(config.local, config.interface, config.provisional))


def _links() -> Mapping[str, rtnetlink.Link]:
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return rtnetlink.list_links(netlink)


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
        self._peers: Sequence[str] = ()
        self._public = ""
        self._disk = DiskThread(config.state_dir)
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

    def observe_peers(self, addresses: Sequence[str]) -> None:
        """Note other workers' addresses (IP:port), the first of which settle a provisional address."""
        if self._config.provisional and addresses:
            self._peers = addresses
            self.check()

    def observe_public(self, address: str) -> None:
        """Note an assignment's `public_address`, at which the leader has registered a following worker."""
        if self._config.follows_from and address != self._public:
            self._public = address
            self.check()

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
        while not self._missing_address(now := own_address.addresses()):
            self._before = now
            if self._public not in ("", before := self._config.data_path_advertise):
                log.warning("public address changed", before=before, now=self._public)
                await self._move(self._config.at_public(self._public))
            if self._config.assumes_nat and self._config.advertise in now:
                own = self._config.at(self._config.advertise)
                await self._move(replace(own, detected=frozenset(), interface="", assumes_nat=False))
            elif self._config.provisional and self._peers:
                await self._settle(now)
            self._on_error("")
            await self._wait_for_change(_PERIOD_S)

    async def _recover(self) -> None:
        """Wait until the host's lost IP address returns or is replaced."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT_S
        while missing := self._missing_address(now := own_address.addresses()):
            left_s = deadline - loop.time()
            if fresh := self._replacement(now, timed_out=left_s <= 0):
                log.warning("host address changed", lost=missing, now=fresh)
                await self._move(self._config.at(fresh))
                return
            if left_s <= 0:
                self._on_error(
                    f"no interface here has {missing}, the address that other nodes send to: restore it, or "
                    f"restart swarmnet-worker with another {FLAG} or --data-path-addr"
                )
            await self._wait_for_change(left_s if left_s > 0 else _PERIOD_S)

    async def _settle(self, now: Addresses) -> None:
        """Take the address that reaches the other workers, if they share a network other than the default."""
        config = replace(self._config, provisional=False)
        source, *others = {own_address.source_towards(hostport.host_of(each)) for each in self._peers}
        is_usable = source in now and own_address.version_of(source) == own_address.version_of(config.local)
        if is_usable and not others and source != config.local and not is_guest_bridge(now[source], _links()):
            log.info("using the address that reaches the other workers", before=config.local, now=source)
            await self._move(replace(config.at(source), interface=now[source]))
        else:
            self._config = config
            await self._remember()

    async def _move(self, config: Config) -> None:
        self._config = config
        await self._on_moved(config)
        await self._remember()

    async def _remember(self) -> None:
        with suppress(Stalled):  # following the next change matters more than the record
            await self._disk.run(partial(remember, self._config))

    def _missing_address(self, now: Addresses) -> str:
        """Return a configured address that the host no longer has, or an empty string.

        An advertise address that the operator set is not checked, because it may be on a NAT gateway.
        """
        own = {self._config.data_path, *((self._config.local,) if self._config.detected else ())}
        return next(iter(sorted(own - now.keys())), "")

    def _replacement(self, now: Addresses, *, timed_out: bool) -> str:
        """Return a new IP address to advertise in place of the autodetected one that the host lost, or ""."""
        lost, interface = self._config.local, self._config.interface
        if not self._config.detected or lost in now:
            return ""
        new = {address: name for address, name in now.items() if address not in self._before}
        fresh = own_address.on_interface(
            interface or self._before.get(lost, ""), own_address.version_of(lost), new
        )
        if not fresh and timed_out:
            fresh = Choice(lost, interface).current(detect).address
        return fresh if fresh != lost else ""

    async def _wait_for_change(self, longest_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self._changed.wait()
        self._changed.clear()
