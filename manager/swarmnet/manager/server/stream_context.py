"""The context of a stream that may be broken off at any moment.

The first thing that a stream sends carries its header. If that is cancelled, gRPC has sent the header but
does not remember it. It adds another one to the status, which is refused, and the caller waits for ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import grpc.aio


class StreamContext:
    """Stands in for gRPC's context. What is sent first goes on when its sender is cancelled."""

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        self._context = context
        self._has_begun = False
        self._first: list[asyncio.Future[None]] = []
        """The first sending, until its sender has heard how it ended."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def send_initial_metadata(self, metadata: Any) -> None:
        """Does nothing if the header is sent already."""
        if not self._has_begun:
            await self._send(self._context.send_initial_metadata(metadata))

    async def write(self, message: Any) -> None:
        await self._send(self._context.write(message))

    async def may_end(self) -> None:
        """Returns when gRPC knows whether the header is sent: only then can the status follow."""
        if self._first:
            await asyncio.wait(self._first)

    async def _send(self, sending: Awaitable[None]) -> None:
        if self._has_begun:
            await sending
            return
        self._has_begun = True
        self._first.append(asyncio.ensure_future(sending))
        self._first[0].add_done_callback(_take_error)
        await self.may_end()
        self._first.pop().result()  # kept, it would be in a cycle with its error, and hold the connection


def _take_error(first: asyncio.Future[None]) -> None:
    """Its sender may be gone, and asyncio would log an error that nobody took."""
    if not first.cancelled():
        first.exception()
