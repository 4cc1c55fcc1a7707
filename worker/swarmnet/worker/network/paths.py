"""Looks whether the paths to other nodes carry packets as large as this host's interface does.

Where one carries less, connections between tasks hang as soon as they send much, and nobody sees why. So it
is looked at when a node becomes a peer, and every minute from then on: routes change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.layout import endpoint_mtu

log = structlog.get_logger()

AGAIN_S: Final = 60.0
"""A path that is as large as it should be costs one packet each way then."""
_AT_ONCE: Final = 32
"""Each narrow one takes some seconds."""


class Underlay(Protocol):
    async def underlay_mtu(self, address: str) -> int | None: ...


Measure = Callable[[str, str, int], Awaitable[int]]
"""(source, destination, largest) -> bytes; 0: nothing was answered. OSError: it cannot be measured here."""


class Paths:
    """`notice` is told what operators should know of."""

    def __init__(
        self,
        underlay: Underlay,
        measure: Measure,
        notice: Callable[[Iterable[dispatcher.NodeNotice]], None],
    ) -> None:
        self._underlay = underlay
        self._measure = measure
        self._notice = notice
        self._source = ""
        self._peers: dict[str, tuple[str, bool]] = {}
        """The node at each address, and whether its ESP is in UDP."""
        self._known: dict[str, int] = {}
        self._refusal = ""
        """Why they could not be measured, if they could not."""
        self._wake = asyncio.Event()

    def look(self, wish: Desired) -> None:
        """The data path is this now."""
        self._source = wish.address  # and not the wish, which has keys
        peers = {
            peer.address: (peer.node_id, wish.encap or peer.encap)
            for network in wish.networks
            for peer in network.peers
        }
        if peers.keys() - self._peers.keys():
            self._wake.set()
        self._peers = peers
        for address in self._known.keys() - peers.keys():
            del self._known[address]

    async def run(self) -> None:
        """Looks at new peers at once, and at all of them whenever it is time, whoever else comes meanwhile.
        Never returns."""
        clock, all_at = asyncio.get_running_loop().time, 0.0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(all_at):
                    await self._wake.wait()
            self._wake.clear()
            if is_time := clock() >= all_at:
                all_at = clock() + AGAIN_S
            due = [each for each in self._peers if is_time or each not in self._known]
            try:
                await self._look_at(due)
                self._refusal = ""
            except OSError as error:
                if self._refusal != str(error):
                    self._refusal = str(error)
                    log.warning("paths to other nodes not measured", error=self._refusal)

    async def _look_at(self, addresses: list[str]) -> None:
        source = self._source
        if not source or not addresses:
            return
        if not (mtu := await self._underlay.underlay_mtu(source)):
            return
        limit = asyncio.Semaphore(_AT_ONCE)

        async def one(address: str) -> None:
            async with limit:
                self._judge(address, await self._measure(source, address, mtu), mtu)

        await asyncio.gather(*map(one, addresses))

    def _judge(self, address: str, carries: int, mtu: int) -> None:
        if (peer := self._peers.get(address)) is None:
            return
        node_id, encap = peer
        news = describe_path_change(self._known.get(address, 0), carries, mtu, address, encap=encap)
        self._known[address] = carries or self._known.get(address, 0)
        if news:
            log.warning("path to another node", node=node_id, news=news)
            self._notice([dispatcher.NodeNotice(action="path", peer_node_id=node_id, reason=news)])


def describe_path_change(
    previous_mtu: int, path_mtu: int, interface_mtu: int, address: str, *, encap: bool
) -> str:
    """What to report of the path to `address`, whose MTU is now `path_mtu`; empty if nothing changed.

    `previous_mtu`: the result of the last measurement; 0: not known.
    """
    if (
        not path_mtu
        or path_mtu == previous_mtu
        or (path_mtu >= interface_mtu and previous_mtu in (0, interface_mtu))
    ):
        return ""
    if path_mtu >= interface_mtu:
        return f"packets of {interface_mtu} bytes reach {address} again"
    try:
        fits = endpoint_mtu(path_mtu, encrypted=True, ip_version=ip_address(address).version, encap=encap)
        remedy = f"mend the path, or create networks with --opt mtu={fits} or less"
    except FailedPrecondition:
        remedy = "mend the path: it is too narrow for any network"
    lost = f"packets of {interface_mtu} bytes do not reach {address}, of {path_mtu} they do"
    return f"{lost}: larger ones of tasks are lost; {remedy}"
