"""A send queue for a stream that batches small items into shared messages."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

from google.protobuf.message import Message

from swarmnet.core.limits import PIPELINE_SHARED_BYTES

M = TypeVar("M", bound=Message)


class Outbox(Generic[M]):
    """A queue of outgoing protobuf messages with many producers and one consumer. Event loop only."""

    def __init__(self, make: Callable[[], M]) -> None:
        self._make = make
        self._messages: deque[M] = deque()
        self._free_bytes = 0
        self._wake = asyncio.Event()
        self._closed = False

    def place(self, size_bytes: int) -> M:
        """Return a queued message with room for an item of `size_bytes`, to be added immediately."""
        if not self._messages or size_bytes > self._free_bytes:
            self._messages.append(self._make())
            self._free_bytes = PIPELINE_SHARED_BYTES
            self._wake.set()
        self._free_bytes -= size_bytes
        return self._messages[-1]

    async def take(self) -> M | None:
        """Wait for the next message and return it. Return None once the queue is closed and empty."""
        while not self._messages and not self._closed:
            self._wake.clear()
            await self._wake.wait()
        return self._messages.popleft() if self._messages else None

    def close(self) -> None:
        """Mark the end of the queue. Queued messages can still be taken."""
        self._closed = True
        self._wake.set()

    def left(self) -> list[M]:
        """Return the messages that have not been taken."""
        return list(self._messages)
