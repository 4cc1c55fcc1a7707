"""Unauthenticated clients that connect to a port and send nothing."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager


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


async def _wait_closed(client: socket.socket) -> None:
    try:
        while await asyncio.get_running_loop().sock_recv(client, 4096):
            pass  # gRPC sends its first frame before it closes
    except ConnectionResetError:
        pass
