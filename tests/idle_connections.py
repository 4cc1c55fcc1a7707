"""Strangers who connect to a port and say nothing."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager


@asynccontextmanager
async def idle(address: str, count: int, source: str = "") -> AsyncIterator[list[asyncio.Task[None]]]:
    """That many connections, from `source`; each task is done when the manager has closed its one."""
    host, _, port = address.rpartition(":")
    async with AsyncExitStack() as stack:
        closed = []
        for _ in range(count):
            stranger = stack.enter_context(
                socket.create_connection((host, int(port)), source_address=(source, 0))
            )
            stranger.setblocking(False)
            closed.append(asyncio.create_task(_end(stranger)))
        try:
            yield closed
        finally:
            for task in closed:
                task.cancel()
            await asyncio.gather(*closed, return_exceptions=True)


async def _end(stranger: socket.socket) -> None:
    try:
        while await asyncio.get_running_loop().sock_recv(stranger, 4096):
            pass  # gRPC's first frame, before it closes
    except ConnectionResetError:
        pass
