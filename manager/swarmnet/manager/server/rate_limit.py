"""Rate limits: a token bucket per address for the bootstrap port, and a delay between unlock attempts."""

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from swarmnet.core.errors import ResourceExhausted

RATE_PER_S: Final = 50.0
"""The sustained calls per second from one address. A joining host makes two."""
BURST: Final = 200.0
ATTEMPT_PAUSE_S: Final = 1.0
_ADDRESSES: Final = 10_000
"""The number of buckets kept. The least recently used one is evicted first."""


class RateLimiter:
    """A token bucket per address. Calling it raises ResourceExhausted if the address exceeds its rate."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def __call__(self, address: str) -> None:
        now = self._clock()
        left, since = self._buckets.pop(address, (BURST, now))
        left = min(BURST, left + (now - since) * RATE_PER_S)
        self._buckets[address] = (max(left - 1, 0.0), now)
        if len(self._buckets) > _ADDRESSES:
            self._buckets.popitem(last=False)
        if left < 1:
            raise ResourceExhausted(
                f"too many bootstrap calls from {address}", hint="Wait a second and try again."
            )


class Attempts:
    """Throttles guesses of a secret, by refusing all attempts for a second after a failed one."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._next_at = 0.0

    def check(self) -> None:
        """Raise ResourceExhausted if the last failed guess of the secret was less than a second ago."""
        if self._clock() < self._next_at:
            raise ResourceExhausted("too many attempts to unlock", hint="Wait a second and try again.")

    def failed(self) -> None:
        self._next_at = self._clock() + ATTEMPT_PAUSE_S
