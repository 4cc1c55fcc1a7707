"""Forwarded calls fail promptly when the leader disappears silently and another one is elected."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_MANAGER, AS_WORKER, MadeUpSwarm, open_listeners, said

from swarmnet.api.v1 import dispatcher_pb2, dispatcher_pb2_grpc
from swarmnet.core.errors import Unavailable
from swarmnet.host.node.channel import node_channel


class Forwarded:
    """A worker's channel to a follower, whose channel to the leader can be closed."""

    def __init__(self, leader: MadeUpSwarm, follower: MadeUpSwarm, channel: grpc.aio.Channel) -> None:
        self.leader = leader
        self.follower = follower
        self.channel = channel

    async def lose_the_leader(self) -> None:
        """Close the channel to the leader, as a follower does after an election."""
        assert self.follower.channel is not None
        await self.follower.channel.close(0)


@pytest.fixture
async def forwarded(tmp_path: Path) -> AsyncIterator[Forwarded]:
    leader, follower = MadeUpSwarm(), MadeUpSwarm(leading=False)
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with (
        open_listeners(leader, tmp_path / "a") as there,
        open_listeners(follower, tmp_path / "b") as here,
    ):
        follower.channel = node_channel(AS_MANAGER, there.nodes)
        async with node_channel(AS_WORKER, here.nodes) as channel:
            yield Forwarded(leader, follower, channel)


async def test_a_workers_session_ends(forwarded: Forwarded) -> None:
    call = dispatcher_pb2_grpc.DispatcherStub(forwarded.channel).Session()
    await call.write(dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello(hostname="w1")))
    await call.read()
    await forwarded.lose_the_leader()
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        async with asyncio.timeout(TIMEOUT_S):
            await call.read()
    assert isinstance(said(ended.value), Unavailable)


async def test_unary_call_ends(forwarded: Forwarded) -> None:
    asked = asyncio.Event()

    async def never(request: Any, context: Any) -> None:
        asked.set()
        await asyncio.Event().wait()

    forwarded.leader.answers.RenewCertificate = never  # type: ignore[method-assign]
    renew: Any = forwarded.channel.unary_unary("/swarmnet.api.v1.CertificateAuthority/RenewCertificate")
    call = asyncio.ensure_future(renew(b"", timeout=TIMEOUT_S))
    await asked.wait()
    await forwarded.lose_the_leader()
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        await call
    assert isinstance(said(ended.value), Unavailable)
