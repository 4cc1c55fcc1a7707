"""Path MTU monitoring: checks that the path to each peer carries packets as large as the local MTU.

On a narrower path, connections between tasks hang without explanation as soon as they send large packets. A
path is measured when its node becomes a peer, and then every minute, because routes change.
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

RECHECK_S: Final = 60.0
"""The interval between measurements. A healthy path costs one packet in each direction."""
_MAX_CONCURRENT: Final = 32
"""The limit on concurrent measurements. A narrow path takes several seconds to measure."""


class Underlay(Protocol):
    async def underlay_mtu(self, address: str) -> int | None: ...


Measure = Callable[[str, str, int], Awaitable[int]]
"""Returns the path MTU for (source, destination, upper bound), or 0 without a reply. May raise OSError."""


class PathMtuMonitor:
    """Measures the path MTU to each peer, and reports changes to operators through `notice`."""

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
        """The node id of each peer address, and whether its ESP is sent in UDP."""
        self._known: dict[str, int] = {}
        self._last_error = ""
        """The error of the last measurement, kept so that it is logged once."""
        self._wake = asyncio.Event()

    def update(self, desired: Desired) -> None:
        """Take the local address and the peers from a newly applied desired state."""
        self._source = desired.address  # the desired state itself holds keys, so it is not kept
        peers = {
            peer.address: (peer.node_id, desired.encap or peer.encap)
            for network in desired.networks
            for peer in network.peers
        }
        if peers.keys() - self._peers.keys():
            self._wake.set()
        self._peers = peers
        for address in self._known.keys() - peers.keys():
            del self._known[address]

    async def run(self) -> None:
        """Measure new peers immediately and all peers once per interval. Never returns."""
        clock, all_at = asyncio.get_running_loop().time, 0.0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(all_at):
                    await self._wake.wait()
            self._wake.clear()
            if is_due := clock() >= all_at:
                all_at = clock() + RECHECK_S
            due = [each for each in self._peers if is_due or each not in self._known]
            try:
                await self._measure_all(due)
                self._last_error = ""
            except OSError as error:
                if self._last_error != str(error):
                    self._last_error = str(error)
                    log.warning("failed to measure path MTUs", error=self._last_error)

    async def _measure_all(self, addresses: list[str]) -> None:
        source = self._source
        if not source or not addresses:
            return
        if not (mtu := await self._underlay.underlay_mtu(source)):
            return
        limit = asyncio.Semaphore(_MAX_CONCURRENT)

        async def one(address: str) -> None:
            async with limit:
                self._record(address, await self._measure(source, address, mtu), mtu)

        await asyncio.gather(*map(one, addresses))

    def _record(self, address: str, path_mtu: int, mtu: int) -> None:
        if (peer := self._peers.get(address)) is None:
            return
        node_id, encap = peer
        change = describe_path_change(self._known.get(address, 0), path_mtu, mtu, address, encap=encap)
        self._known[address] = path_mtu or self._known.get(address, 0)
        if change:
            log.warning("path MTU changed", node=node_id, news=change)
            self._notice([dispatcher.NodeNotice(action="path", peer_node_id=node_id, reason=change)])


def describe_path_change(
    previous_mtu: int, path_mtu: int, interface_mtu: int, address: str, *, encap: bool
) -> str:
    """Return the message for operators about a changed path MTU to `address`, or "" if nothing changed.

    `previous_mtu` is the last measurement, or 0 if there is none.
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
        remedy = f"fix the path, or create networks with --opt mtu={fits} or less"
    except FailedPrecondition:
        remedy = "fix the path: it is too narrow for any network"
    # `swarmnet doctor` matches "do not reach".
    lost = f"packets of {interface_mtu} bytes do not reach {address}, of {path_mtu} they do"
    return f"{lost}: tasks' larger packets are lost; {remedy}"
