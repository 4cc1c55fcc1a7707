"""Replay protection: a sliding window over one sender's counters (RFC 4303, appendix A2)."""

from __future__ import annotations

from typing import Final

WINDOW: Final = 1024
"""How far behind the highest counter a late message may be."""
_RING_BYTES: Final = 256
"""Twice the window, so that clearing bits for new counters never clears one inside the window."""


class ReplayWindow:
    """The record of which of the last WINDOW counters were seen. Counters start at 1.

    `is_fresh` changes nothing, so it can run before an expensive check. Call `accept` only after the message
    is authenticated; otherwise a forger could use up future counters.
    """

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = 0
        self._seen = bytearray(_RING_BYTES)  # a ring with one bit per counter (RFC 6479)

    def is_fresh(self, counter: int) -> bool:
        """Report whether the counter is unseen and not older than the window."""
        behind = self._highest - counter
        if behind < 0:
            return True
        return counter > 0 and behind < WINDOW and not self._seen[_byte_index(counter)] >> (counter & 7) & 1

    def accept(self, counter: int) -> bool:
        """Record the counter as seen. Return False, and change nothing, if it is a replay or too old."""
        if not self.is_fresh(counter):
            return False
        if counter > self._highest:
            self._clear((self._highest >> 3) + 1, counter >> 3)
            self._highest = counter
        self._seen[_byte_index(counter)] |= 1 << (counter & 7)
        return True

    def is_too_old(self, counter: int) -> bool:
        """Report whether the counter has fallen out of the window."""
        return self._highest - counter >= WINDOW

    def _clear(self, first: int, last: int) -> None:
        """Clear the ring's bytes from `first` to `last`, so that they can be reused for new counters."""
        if last - first >= _RING_BYTES - 1:
            self._seen = bytearray(_RING_BYTES)
        elif first <= last:
            start, end = first % _RING_BYTES, last % _RING_BYTES + 1
            if start < end:
                self._seen[start:end] = bytes(end - start)
            else:
                self._seen[start:] = bytes(_RING_BYTES - start)
                self._seen[:end] = bytes(end)


def _byte_index(counter: int) -> int:
    return (counter >> 3) % _RING_BYTES
