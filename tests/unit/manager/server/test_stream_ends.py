"""An aborted stream also ends for its caller, whatever was being sent at that moment."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager_listeners import AS_CLIENT, MadeUpSwarm, open_listeners, said

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.core.errors import Unauthenticated, Unavailable
from swarmnet.host.aio.cancellation import Cancellable
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.server.server import CONTROL
from swarmnet.manager.server.stream_context import StreamContext

EVENT = control_pb2.WatchEvent(index=1)


async def watch_to_its_end(swarm: MadeUpSwarm, folder: Path) -> None:
    async with (
        open_listeners(swarm, folder) as listeners,
        node_channel(AS_CLIENT, listeners.nodes) as channel,
        asyncio.timeout(TIMEOUT_S),
    ):
        async for _ in control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest()):
            pass


@pytest.mark.parametrize("on_its_way", ["the header", "the first answer", "a later answer"])
async def test_removed_caller_gets_the_error(
    on_its_way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm, work = MadeUpSwarm(), Cancellable()

    @contextmanager
    def serving(service: str) -> Iterator[None]:
        with work:
            yield

    async def watch(request: Any, context: Any) -> AsyncIterator[control_pb2.WatchEvent]:
        if on_its_way == "a later answer":
            yield EVENT
        asyncio.get_running_loop().call_soon(work.end, Unauthenticated("it was removed"))
        if on_its_way == "the header":
            await context.send_initial_metadata(())
        yield EVENT

    monkeypatch.setattr(swarm, "serving", serving)
    monkeypatch.setattr(swarm.answers, "Watch", watch)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await watch_to_its_end(swarm, tmp_path)
    assert str(said(caught.value)) == str(Unauthenticated("it was removed"))


async def test_stream_whose_first_write_is_cancelled_ends_normally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm, gave_up = MadeUpSwarm(), []

    async def watch(request: Any, context: Any) -> AsyncIterator[control_pb2.WatchEvent]:
        try:
            async with asyncio.timeout(0):
                await context.write(EVENT)
        except TimeoutError:
            gave_up.append(True)
        else:
            yield EVENT

    monkeypatch.setattr(swarm.answers, "Watch", watch)
    await watch_to_its_end(swarm, tmp_path)
    assert gave_up


async def test_a_first_write_that_fails_keeps_nothing_alive() -> None:
    """The error's traceback may hold a connection, and full collections are rare."""

    class Gone:
        async def write(self, message: object) -> None:
            raise grpc.aio.InternalError

    context = Gone()
    held = weakref.ref(context)
    gc.disable()
    try:
        with suppress(grpc.aio.InternalError):
            await StreamContext(context).write(EVENT)
        del context
        await asyncio.sleep(0)
        assert held() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("rpc", ["Watch", "GetCluster"])
async def test_a_call_that_failed_keeps_nothing_alive(
    rpc: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC keeps a server's last call until the next one comes, which at a follower may be in days."""
    swarm, held = MadeUpSwarm(), weakref.WeakSet()

    async def fail(request: Any, context: Any) -> None:
        held.add(to_the_leader := asyncio.Event())
        raise Unavailable(f"{to_the_leader} broke")

    async def watch(request: Any, context: Any) -> AsyncIterator[None]:
        yield await fail(request, context)

    monkeypatch.setattr(swarm.answers, rpc, watch if rpc == "Watch" else fail)
    async with (
        open_listeners(swarm, tmp_path) as listeners,
        node_channel(AS_CLIENT, listeners.nodes) as channel,
    ):
        assert "broke" in await channel.unary_stream(f"/{CONTROL}/{rpc}")(b"").details()
        await until(lambda: gc.collect() >= 0 and not held)
