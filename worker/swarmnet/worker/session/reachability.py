"""On-demand pings from a local task's network namespace to a task on each other node.

They test everything between two tasks: tunnel, keys, forwarding and neighbour entries, and the MTU.
"""

import asyncio
import socket
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_interface
from typing import Final

from swarmnet.api.v1 import health_pb2 as health
from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.rules.network_elements import NetworkPolicy, Rules, compile_rules
from swarmnet.core.text.timestamps import duration
from swarmnet.worker.network.interface import SandboxRunner
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.paths.pathmtu import Echo

SMALL_BYTES: Final = 100
_SCREENING_PINGS: Final = 7
_MEASURING_PINGS: Final = 25
_FULL_SIZE_PINGS: Final = (1, 4, 10)
"""The size of each attempt: so many in all that packet loss does not look like a small MTU."""
_MAX_CONCURRENT: Final = 64
_MTU_OPTION: Final = {4: (socket.IPPROTO_IP, 14), 6: (socket.IPPROTO_IPV6, 24)}
"""IP_MTU and IPV6_MTU of a connected socket: ip(7), ipv6(7)."""


@dataclass(frozen=True, slots=True)
class Pair:
    """A local task and a remote address on the same network to ping from it."""

    network_id: str
    task_id: str
    source: str
    peer: str
    destination: str
    denied: bool = False


class Reachability:
    def __init__(self, sandboxes: SandboxRunner) -> None:
        self._sandboxes = sandboxes
        self._local: tuple[DesiredSandbox, ...] = ()
        self._endpoints: dict[str, tuple[Endpoint, ...]] = {}
        """The endpoints of other nodes, by network."""
        self._mesh: dict[str, frozenset[str]] = {}
        self._policies: dict[str, NetworkPolicy | None] = {}

    def update(self, desired: Desired) -> None:
        """Record the sandboxes and endpoints of a desired state. The state itself holds keys, so it is not
        kept.
        """
        self._local = desired.sandboxes
        self._endpoints = {network.id: network.endpoints for network in desired.networks}
        self._mesh = {network.id: network.mesh for network in desired.networks if network.mesh is not None}
        self._policies = {network.id: network.policy for network in desired.networks}

    async def test(self, network_ids: Collection[str]) -> health.NodeReach:
        """Ping each other node on these networks, or on all networks if none is given. Takes seconds."""
        limit = asyncio.Semaphore(_MAX_CONCURRENT)

        async def one(pair: Pair) -> health.Reach:
            async with limit:
                return await self._ping(pair)

        wanted = [
            pair
            for network_id in self._endpoints
            if not network_ids or network_id in network_ids
            for pair in self._pairs_on(network_id)
        ]
        return health.NodeReach(reaches=await asyncio.gather(*map(one, wanted)))

    def _pairs_on(self, network_id: str) -> Iterator[Pair]:
        """Return the pairs to test on a network. On the ingress network only mesh tasks answer pings."""
        local, endpoints = self._local, self._endpoints[network_id]
        if (mesh := self._mesh.get(network_id)) is not None:
            local = tuple(task for task in local if task.is_mesh)
            endpoints = tuple(each for each in endpoints if each.mac in mesh)
        if (policy := self._policies[network_id]) is not None:
            return _allowed_pairs(compile_rules(policy), local, network_id, endpoints)
        return _pairs(local, network_id, endpoints)

    async def _ping(self, pair: Pair) -> health.Reach:
        """Ping with small and full-sized packets. A task that has just exited counts as unanswered."""
        reach = health.Reach(
            network_id=pair.network_id,
            peer_node_id=pair.peer,
            source=pair.source,
            destination=pair.destination,
            denied_by_policy=pair.denied,
        )
        if pair.denied:
            return reach
        try:
            echo, reach.mtu = await self._sandboxes.run_in_sandbox(
                pair.task_id, partial(_open, pair.source, pair.destination)
            )
        except OSError:
            return reach
        with echo:
            await _measure(echo, reach)
        return reach


async def _measure(echo: Echo, reach: health.Reach) -> None:
    """Fill in the results. Loss counts only if it shows in two successive batches of small packets."""
    first = await echo.ping(SMALL_BYTES, 1)  # alone, for an exact round-trip time
    first |= await echo.ping(SMALL_BYTES, _SCREENING_PINGS)
    second = await echo.ping(SMALL_BYTES, _MEASURING_PINGS if echo.count_lost(first) else 0)
    if not echo.round_trips_s:
        return
    reach.answered = True
    reach.round_trip.CopyFrom(duration(min(echo.round_trips_s.values())))
    full = set[int]()
    for count in _FULL_SIZE_PINGS:
        full |= await echo.ping(reach.mtu, count)
        if echo.count_lost(full) < len(full):
            reach.whole = True
            break
    reach.loss_percent = 100 * echo.count_lost(second) // _MEASURING_PINGS


def _open(source: str, destination: str) -> tuple[Echo, int]:
    """Return an ICMP echo socket in the calling thread's network namespace, and the route's MTU."""
    with socket.socket(family_of(destination), socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 9))
        mtu = probe.getsockopt(*_MTU_OPTION[ip_address(destination).version])
    return Echo(source, destination), mtu


def _pairs(local: Sequence[DesiredSandbox], network_id: str, endpoints: Sequence[Endpoint]) -> Iterator[Pair]:
    """Yield, for each other node, one of its addresses and a local task with the same IP version."""
    sources = {
        ip_interface(address).version: (task.id, str(ip_interface(address).ip))
        for task in reversed(local)
        for attachment in task.endpoints
        for address in attachment.addresses
        if attachment.network_id == network_id
    }
    others = {each.node_id: str(each.ip) for each in reversed(endpoints)}
    for node_id, address in sorted(others.items()):
        if (source := sources.get(ip_address(address).version)) is not None:
            yield Pair(network_id, *source, node_id, address)


def _allowed_pairs(
    rules: Rules, local: Sequence[DesiredSandbox], network_id: str, endpoints: Sequence[Endpoint]
) -> Iterator[Pair]:
    """Yield, for each other node, a pair that a rule allows to ping, or else a denied one.

    This also applies in learn mode, where the test's own pings would otherwise be suggested as rules.
    """
    pairs = {each.peer: replace(each, denied=True) for each in _pairs(local, network_id, endpoints)}
    attached = (
        (e.id or task.id, task) for task in local for e in task.endpoints if e.network_id == network_id
    )
    for id_, task in {rules.identity_of(each[0]): each for each in attached}.values():
        allowed = [each for each in endpoints if rules.allows_ping(id_, each.id)]
        pairs |= {each.peer: each for each in _pairs((task,), network_id, allowed)}
    yield from pairs.values()
