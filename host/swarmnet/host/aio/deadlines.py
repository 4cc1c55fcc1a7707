"""Many deadlines on one timer. This is cheaper than a timer per call when almost none expires."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)


class Deadlines(Generic[K]):
    """A set of keys with deadlines. Calls `on_expiry` for each key that expires. Event loop only."""

    def __init__(self, on_expiry: Callable[[K], None]) -> None:
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._ends_at: dict[K, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, key: K, seconds: float) -> None:
        """Set the key to expire `seconds` from now."""
        ends_at = self._loop.time() + seconds
        self._ends_at[key] = ends_at
        if self._timer is None or ends_at < self._timer.when():
            self._arm(ends_at)

    def discard(self, key: K) -> None:
        """Remove a key's deadline. The timer stays armed, which is cheaper than finding the next deadline."""
        self._ends_at.pop(key, None)

    def waiting(self) -> list[K]:
        """Return the keys that have not expired."""
        return list(self._ends_at)

    def close(self) -> None:
        self._ends_at.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = self._loop.time()
        expired = [key for key, ends_at in self._ends_at.items() if ends_at <= now]
        for key in sorted(expired, key=self._ends_at.__getitem__):
            del self._ends_at[key]
            self._on_expiry(key)
        if self._ends_at and self._timer is None:
            self._arm(min(self._ends_at.values()))
