"""Nodes and clients detect a manager that stops responding."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry
from tests.unit.cli.connection.test_connection import Relay

from swarmnet.client import channels
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, HEARTBEATS_MISSED_DOWN
from swarmnet.host.node.channel import CHANNEL_OPTIONS

_FASTER = 20


@pytest.mark.parametrize("options", [CHANNEL_OPTIONS, channels._KEEPALIVE], ids=["node", "client"])
async def test_hung_manager_is_detected_before_its_workers_are_marked_down(
    options: tuple[tuple[str, int], ...], keep_grpc_timeout: Callable[[str], None]
) -> None:
    keep_grpc_timeout("grpc.http2.ping_timeout_ms")
    keep_grpc_timeout("grpc.keepalive_timeout_ms")
    times = {name: value for name, value in options if "keepalive_time" in name or "ping" in name}
    noticed_ms = times["grpc.keepalive_time_ms"] + times["grpc.http2.ping_timeout_ms"]
    assert noticed_ms < 1000 * HEARTBEAT_PERIOD_S * HEARTBEATS_MISSED_DOWN
    assert times["grpc.http2.max_pings_without_data"] == 0  # a terminal in a task may be silent for hours

    async def talk(request: bytes, context: object) -> AsyncIterator[bytes]:
        yield b"begun"
        await asyncio.Event().wait()

    server = grpc.aio.server()
    handlers = {"Follow": grpc.unary_stream_rpc_method_handler(talk)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("it", handlers),))
    relay = Relay(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    faster = [(name, value // _FASTER if name in times else value) for name, value in options]
    async with grpc.aio.insecure_channel(relay.address, faster) as channel, asyncio.timeout(TIMEOUT_S):

        async def begin() -> Any:
            call = channel.unary_stream("/it/Follow")(b"")
            assert await call.read() == b"begun"
            return call

        call = await retry(begin, grpc.aio.AioRpcError)  # a busy machine can miss the shortened timeout, too
        relay.dead.set()
        with pytest.raises(grpc.aio.AioRpcError, match="ping timeout"):
            await call.read()
    relay.close()
    await server.stop(None)
