"""Unauthenticated clients that connect to a manager's ports and send nothing."""

import asyncio
import resource
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import grpc.aio
import pytest
from tests.support.idle_connections import count_accepted, idle
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager_listeners import AS_CLIENT, MadeUpSwarm, open_listeners

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.server.connection_limits import ConnectionLimiter, _source_key

DESCRIPTORS = 164  # of which the manager keeps 100
"""The simulated descriptor limit, which leaves 48 for port 2377 and 8 for port 2378."""


async def get_cluster(channel: grpc.aio.Channel) -> None:
    control = control_pb2_grpc.ControlStub(channel)
    await control.GetCluster(control_pb2.GetClusterRequest(), timeout=TIMEOUT_S)


@pytest.mark.parametrize("port", ["nodes", "bootstrap"])
@pytest.mark.slow
async def test_operators_are_served_and_idle_connections_are_closed(
    port: str, tmp_path: Path, keep_grpc_timeout: Callable[[str], None]
) -> None:
    keep_grpc_timeout("grpc.server_handshake_timeout_ms")
    async with (
        open_listeners(MadeUpSwarm(), tmp_path) as listeners,
        idle(getattr(listeners, port), 300) as closed,
    ):
        async with node_channel(AS_CLIENT, listeners.nodes) as channel:
            await get_cluster(channel)
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*closed)


@pytest.mark.parametrize(("port", "share"), [("nodes", 48), ("bootstrap", 8)])
async def test_a_port_takes_its_share_of_descriptors(
    port: str, share: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (DESCRIPTORS, DESCRIPTORS))
    async with (
        open_listeners(MadeUpSwarm(), tmp_path) as listeners,
        idle(getattr(listeners, port), 2 * share) as closed,
    ):
        for ending in islice(asyncio.as_completed(closed, timeout=TIMEOUT_S), share):
            await ending
        async with grpc.aio.insecure_channel(listeners.socket) as channel:
            await get_cluster(channel)
        assert sum(each.done() for each in closed) == share


@pytest.mark.parametrize("port", ["nodes", "bootstrap"])
@pytest.mark.slow
async def test_unauthenticated_connections_are_limited_per_address(
    port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (4096, 4096))  # each port's share admits them all
    swarm, most = MadeUpSwarm(), 50
    async with (
        open_listeners(swarm, tmp_path) as listeners,
        node_channel(AS_CLIENT, listeners.nodes) as channel,
    ):
        await get_cluster(channel)
        address = getattr(listeners, port)
        limiter = ConnectionLimiter(frozenset({int(address.rpartition(":")[2])}), most)
        for peer in swarm.met:
            limiter.mark_authenticated(peer)
        before = count_accepted(address)
        async with idle(address, 2 * most) as flood, idle(address, most, "127.0.0.2") as others:
            # A connection that the first scan misses is no older than the late one, for the limiter.
            await until(lambda: count_accepted(address) == before + 3 * most)
            await limiter.scan()
            assert not any(each.done() for each in flood)
            async with idle(address, 1) as late:
                await until(lambda: count_accepted(address) == before + 3 * most + 1)
                await limiter.scan()
                await until(lambda: sum(each.done() for each in flood) > most)
                await limiter.scan()
                await get_cluster(channel)
                assert len(set(swarm.met)) == 1, "the operator's connection was closed"
                assert sum(each.done() for each in flood) == most + 1
                assert not any(each.done() for each in (*others, *late))


async def test_scan_is_skipped_without_a_free_descriptor() -> None:
    _, hard = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
    try:
        await ConnectionLimiter(frozenset({1}), 0).scan()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_addresses_in_one_ipv6_network_share_a_limit() -> None:
    """One host may use any address in its /64."""
    assert _source_key("2001:db8::1") == _source_key("2001:db8::ffff:0:2")
    assert _source_key("2001:db8::1") != _source_key("2001:db8:0:1::1")
    assert _source_key("192.0.2.1") != _source_key("192.0.2.2")
