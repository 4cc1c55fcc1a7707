"""A worker is told by an operator where its managers are: only managers of its swarm are believed."""

from __future__ import annotations

import grpc.aio
import pytest
from tests.unit.stand_in_manager import StandIn, running

from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.host.node.channel import node_channel
from swarmnet.worker.session.reconnection import MAX_ADDRESSES, probe_managers


async def test_only_managers_of_this_swarm_are_taken() -> None:
    manager, stranger = StandIn(), StandIn()
    identity = manager.worker()

    def connect(address: str) -> grpc.aio.Channel:
        return node_channel(identity, address)

    async def explain(address: str, error: Unavailable) -> SwarmnetError:
        return Unavailable(f"explained: {address}")

    async with running(manager, stranger):
        asked = [stranger.address, manager.address, manager.address]
        assert await probe_managers(asked, connect, explain) == [manager.address]
        for wrong in (stranger.address, manager.bootstrap):
            with pytest.raises(Unavailable, match=f"explained: {wrong}"):
                await probe_managers([wrong], connect, explain)
    for nonsense in ([], ["a b"], ["a:0"], ["a"] * (MAX_ADDRESSES + 1)):
        with pytest.raises(InvalidArgument):
            await probe_managers(nonsense, connect, explain)
