"""`swarm reconnect` accepts only addresses of this swarm's managers."""

import grpc.aio
import pytest
from tests.unit.stand_in_manager import StandIn, running

from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.host.node.channel import node_channel
from swarmnet.worker.session.reconnection import MAX_ADDRESSES, probe_managers


async def test_only_managers_of_this_swarm_are_accepted() -> None:
    manager, foreign = StandIn(), StandIn()
    identity = manager.worker()

    def connect(address: str) -> grpc.aio.Channel:
        return node_channel(identity, address)

    async def explain(address: str, error: Unavailable) -> SwarmnetError:
        return Unavailable(f"explained: {address}")

    async with running(manager, foreign):
        asked = [foreign.address, manager.address, manager.address]
        assert await probe_managers(asked, connect, explain) == [manager.address]
        for wrong in (foreign.address, manager.bootstrap):
            with pytest.raises(Unavailable, match=f"explained: {wrong}"):
                await probe_managers([wrong], connect, explain)
    for invalid in ([], ["a b"], ["a:0"], ["a"] * (MAX_ADDRESSES + 1)):
        with pytest.raises(InvalidArgument):
            await probe_managers(invalid, connect, explain)
