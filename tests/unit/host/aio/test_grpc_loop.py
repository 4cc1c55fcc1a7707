"""Unread wake-up bytes do not block gRPC's poller thread."""

import array
import asyncio
import fcntl
import socket
import termios
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.aio.grpc_loop import GrpcLoop
from swarmnet.manager.main import ManagerLoop

CALLS = 50


def unread(wakeup: socket.socket) -> int:
    count = array.array("i", [0])
    fcntl.ioctl(wakeup, termios.FIONREAD, count)
    return count[0]


class Echo(grpc.GenericRpcHandler):
    def service(self, handler_call_details: object) -> Any:
        return grpc.unary_unary_rpc_method_handler(lambda request, context: request)


async def answers_come_while_the_loop_is_busy(address: str, sockets: list[socket.socket]) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        echo: Any = channel.unary_unary("/test/Echo")
        await echo(b"connected")
        (wakeup,) = sockets
        calls = [asyncio.ensure_future(echo(b"x")) for _ in range(CALLS)]
        await asyncio.sleep(0)
        deadline = time.monotonic() + TIMEOUT_S
        while unread(wakeup) < CALLS:  # the loop does nothing else meanwhile
            assert time.monotonic() < deadline, unread(wakeup)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert unread(wakeup) < CALLS / 2
        assert await asyncio.gather(*calls) == [b"x"] * CALLS


@pytest.mark.parametrize("kind", [GrpcLoop, ManagerLoop])
def test_one_read_drains_grpcs_wakeup_socket(
    kind: type[GrpcLoop | ManagerLoop], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sockets: list[socket.socket] = []
    add_reader = kind.add_reader

    def watched(self: Any, fd: Any, callback: Callable[..., Any], *args: Any) -> None:
        if isinstance(fd, socket.socket):
            sockets.append(fd)
        add_reader(self, fd, callback, *args)

    monkeypatch.setattr(kind, "add_reader", watched)
    server = grpc.server(ThreadPoolExecutor(4), [Echo()])
    address = f"unix:{tmp_path}/socket"
    server.add_insecure_port(address)
    server.start()
    with asyncio.Runner(loop_factory=kind) as runner:
        runner.run(answers_come_while_the_loop_is_busy(address, sockets))
    server.stop(None)
