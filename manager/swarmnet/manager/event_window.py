"""Aggregation of frequent audit events: equal events within a time window become one event with a count."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError

log = structlog.get_logger()

WINDOW_S: Final = 10.0

Deliver: TypeAlias = Callable[[Sequence[types.Event], str], Awaitable[object]]
"""A function that commits events, at most once per request id. It raises SwarmnetError to be retried later.
"""
Key: TypeAlias = tuple[str, ...]


class EventWindow:
    """Counts equal audit events and delivers them once per window. `name` labels logs. Not thread-safe."""

    def __init__(self, name: str, deliver: Deliver, window_s: float) -> None:
        self.name = name
        self._deliver = deliver
        self._window_s = window_s
        self._pending: dict[Key, types.Event] = {}
        self._wake = asyncio.Event()

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, key: Key) -> bool:
        return key in self._pending

    def add(self, key: Key, make: Callable[[], types.Event]) -> None:
        """Count an event under `key`. `make` builds it if it is the first in this window."""
        if (event := self._pending.get(key)) is None:
            event = self._pending[key] = make()
        event.count += 1
        self._wake.set()

    async def run(self) -> None:
        """Deliver each window's events when it ends, retrying until that succeeds. Never returns."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            await asyncio.sleep(self._window_s)
            events, self._pending = list(self._pending.values()), {}
            await self._deliver_with_retries(events, secrets.token_hex(16))

    async def _deliver_with_retries(self, events: Sequence[types.Event], request_id: str) -> None:
        while True:
            try:
                await self._deliver(events, request_id)
            except SwarmnetError as error:
                log.warning(
                    "failed to record events; retrying", of=self.name, events=len(events), error=error.message
                )
            else:
                return
            await asyncio.sleep(self._window_s)
