"""A client's streams end when the client is removed, on the leader and through a follower."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.local_raft import LocalRaft
from tests.unit.manager_listeners import (
    AS_CLIENT,
    AS_MANAGER,
    CLIENT,
    Answers,
    MadeUpSwarm,
    open_listeners,
    said,
)

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import Unauthenticated
from swarmnet.core.identity.clients import remove_client
from swarmnet.core.schema import new_state
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.store import Store

FULL = 64
"""The number of 1 MiB messages to send: more than gRPC buffers for a client that does not read."""


class Streaming(Answers):
    """A service whose Watch sends its messages and then stays open."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = asyncio.Semaphore(0)
        self.ended = asyncio.Event()

    async def Watch(self, request: Any, context: Any) -> AsyncGenerator[control_pb2.WatchEvent]:
        await context.send_initial_metadata(())
        try:
            for _ in range(FULL if request.after else 1):
                self.sent.release()
                yield control_pb2.WatchEvent(config=types.Config(data=bytes(1 << 20 if request.after else 1)))
            await asyncio.Event().wait()
        finally:
            self.ended.set()


@asynccontextmanager
async def following(
    folder: Path, *, through: str, slowly: bool
) -> AsyncIterator[tuple[Streaming, Any, Store]]:
    """Open a client's Watch `through` the leader or a follower."""
    store = Store(new_state())
    store.attach(LocalRaft(store))
    answers = Streaming()
    leader, follower = MadeUpSwarm(answers), MadeUpSwarm(leading=False)
    rechecking = asyncio.create_task(leader.streams.run(store))
    for name in ("a", "b"):
        (folder / name).mkdir()
    async with (
        open_listeners(leader, folder / "a") as at_leader,
        open_listeners(follower, folder / "b") as at_follower,
        node_channel(AS_MANAGER, at_leader.nodes) as follower.channel,
        node_channel(AS_CLIENT, (at_leader if through == "leader" else at_follower).nodes) as channel,
        asyncio.timeout(TIMEOUT_S),
    ):
        call = control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest(after=int(slowly)))
        await call.read()
        leader.unknown.add(CLIENT)
        yield answers, call, store
    rechecking.cancel()


async def remove(store: Store) -> None:
    cluster = types.Cluster(meta=types.Meta(id="cluster"), cluster_version=CURRENT)
    await store.transact(lambda transaction: transaction.put(cluster))
    await store.transact(lambda transaction: remove_client(transaction, types.Client(id=CLIENT)))


async def read_all(call: Any) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


@pytest.mark.parametrize("through", ["leader", "follower"])
@pytest.mark.parametrize("slowly", [False, True])
async def test_stream_ends_immediately_with_unauthenticated(
    through: str, slowly: bool, tmp_path: Path
) -> None:
    async with following(tmp_path, through=through, slowly=slowly) as (answers, call, store):
        if slowly:
            for _ in range(2):  # the client never reads the second one
                await answers.sent.acquire()
        await remove(store)
        await answers.ended.wait()  # though the client reads nothing
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await read_all(call)
    assert isinstance(said(caught.value), Unauthenticated), caught.value
    assert answers.sent._value < FULL - 2
