"""A wrapper for a stream's gRPC context that makes cancellation safe.

A stream's first send carries the headers. If that send is cancelled, gRPC has sent the headers but does not
record it. It sends them again with the status, which fails, and the caller hangs forever.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any

import grpc.aio


class StreamContext:
    """Wraps gRPC's context, and shields the stream's first send from cancellation."""

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        self._context = context
        self._has_begun = False
        self._first: list[asyncio.Future[None]] = []
        """The first send, until its result has been delivered."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def send_initial_metadata(self, metadata: Any) -> None:
        """Send the headers, unless they were already sent."""
        if not self._has_begun:
            await self._send(self._context.send_initial_metadata(metadata))

    async def write(self, message: Any) -> None:
        await self._send(self._context.write(message))

    async def may_end(self) -> None:
        """Wait until the first send has finished. Only then may the status be sent."""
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
        self._first.pop().result()  # popped, or it would form a cycle with its error and hold the connection


def _take_error(first: asyncio.Future[None]) -> None:
    """Retrieve the exception of a gRPC stream's first send, so that asyncio does not log it as unhandled."""
    if not first.cancelled():
        first.exception()
