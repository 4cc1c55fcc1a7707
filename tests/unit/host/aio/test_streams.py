"""A caller receives the server's status even if it was writing when the call ended."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2, dispatcher_pb2
from swarmnet.host.aio import streams
from swarmnet.host.aio.streams import preserve_status

ROOT = Path(__file__).parents[4]
PIECE = bytes(1 << 16)


async def _refuse(requests: AsyncIterator[bytes], context: Any) -> None:
    await anext(requests)
    await context.abort(grpc.StatusCode.PERMISSION_DENIED, "not you")


async def _end(requests: AsyncIterator[bytes], context: Any) -> None:
    await context.write(await anext(requests))


@pytest.fixture
async def channel() -> AsyncIterator[Any]:
    handlers = {each.__name__: grpc.stream_stream_rpc_method_handler(each) for each in (_refuse, _end)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("made.up", handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with grpc.aio.insecure_channel(address) as opened:
        yield opened
    await server.stop(None)


async def _flood(call: Any) -> None:
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        while True:
            await call.write(PIECE)


@pytest.mark.parametrize(
    ("name", "code"), [("_refuse", grpc.StatusCode.PERMISSION_DENIED), ("_end", grpc.StatusCode.OK)]
)
async def test_late_write_does_not_hide_the_status(
    channel: Any, name: str, code: grpc.StatusCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "STATUS_TIMEOUT_S", TIMEOUT_S)
    for _ in range(50):
        call = preserve_status(channel.stream_stream(f"/made.up/{name}")())
        writing = asyncio.create_task(_flood(call))
        with suppress(grpc.aio.AioRpcError):
            async for _answer in call:
                pass
        await writing
        assert await call.code() is code


async def test_failed_writer_does_not_wait_forever_for_the_status(
    channel: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "STATUS_TIMEOUT_S", 0.01)
    call = preserve_status(channel.stream_stream("/made.up/_end")())
    async with asyncio.timeout(TIMEOUT_S):
        await _flood(call)
    assert call.done()


def test_every_asyncio_client_stream_preserves_its_status() -> None:
    names = [
        method.name
        for api in (control_pb2, dispatcher_pb2)
        for service in api.DESCRIPTOR.services_by_name.values()
        for method in service.methods
        if method.client_streaming
    ]
    opens = re.compile(rf'channel\.stream_stream\b|"stream_stream", |Stub\(.*\)\.({"|".join(names)})\(')
    texts = {
        path.name: text
        for package in ("cli", "client", "host", "manager", "worker")
        for path in (ROOT / package).rglob("*.py")
        if "grpc.aio" in (text := path.read_text()) and opens.search(text)
    }
    assert "stream.py" in texts
    assert [name for name, text in texts.items() if "preserve_status(" not in text] == []
