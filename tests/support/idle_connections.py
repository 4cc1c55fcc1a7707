"""Unauthenticated clients that connect to a port and send nothing."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress


@asynccontextmanager
async def idle(address: str, count: int, source: str = "") -> AsyncIterator[list[asyncio.Task[None]]]:
    """Open `count` idle connections from `source`. Yield one task each, done when the server closes it."""
    host, _, port = address.rpartition(":")
    async with AsyncExitStack() as stack:
        closed = []
        for _ in range(count):
            client = stack.enter_context(
                socket.create_connection((host, int(port)), source_address=(source, 0))
            )
            client.setblocking(False)
            closed.append(asyncio.create_task(_wait_closed(client)))
        try:
            yield closed
        finally:
            for task in closed:
                task.cancel()
            await asyncio.gather(*closed, return_exceptions=True)


def count_accepted(address: str) -> int:
    """Count the open connections that this process has accepted at `address`.

    A client is connected as soon as it is in the kernel's backlog, which can be long before that.
    """
    port, count = int(address.rpartition(":")[2]), 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # closed meanwhile, no socket, or a listener
            sock = socket.socket(fileno=descriptor)
            try:
                if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.getpeername():
                    count += sock.getsockname()[1] == port
            finally:
                sock.detach()
    return count


async def _wait_closed(client: socket.socket) -> None:
    try:
        while await asyncio.get_running_loop().sock_recv(client, 4096):
            pass  # gRPC sends its first frame before it closes
    except ConnectionResetError:
        pass
