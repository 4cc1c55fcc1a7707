"""Anti-replay: which counters of one sender were seen, by a sliding window (RFC 4303, appendix A2)."""

from __future__ import annotations

from typing import Final

WINDOW: Final = 1024
"""How far behind the highest counter a late message may be."""
_RING_BYTES: Final = 256
"""Twice the window, so that nothing that is cleared for new counters can still be asked for."""


class ReplayWindow:
    """Remembers the last WINDOW counters. Counters start at 1.

    `fresh` only asks, so that it can stand before an expensive check; `accept` remembers, and belongs after
    the message has proved genuine: else a forger could use up counters that are still to come.
    """

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = 0
        self._seen = bytearray(_RING_BYTES)  # a bit for each counter, round and round (RFC 6479)

    def fresh(self, counter: int) -> bool:
        """True if the counter is neither seen nor too old to tell."""
        behind = self._highest - counter
        if behind < 0:
            return True
        return counter > 0 and behind < WINDOW and not self._seen[_place(counter)] >> (counter & 7) & 1

    def accept(self, counter: int) -> bool:
        """Remember the counter; False, with nothing changed, if it is not fresh."""
        if not self.fresh(counter):
            return False
        if counter > self._highest:
            self._forget((self._highest >> 3) + 1, counter >> 3)
            self._highest = counter
        self._seen[_place(counter)] |= 1 << (counter & 7)
        return True

    def beyond(self, counter: int) -> bool:
        """Whether something was seen so far above `counter` that it is too old to tell."""
        return self._highest - counter >= WINDOW

    def _forget(self, first: int, last: int) -> None:
        """Clears what these bytes tell of counters of an earlier round."""
        if last - first >= _RING_BYTES - 1:
            self._seen = bytearray(_RING_BYTES)
        elif first <= last:
            start, end = first % _RING_BYTES, last % _RING_BYTES + 1
            if start < end:
                self._seen[start:end] = bytes(end - start)
            else:
                self._seen[start:] = bytes(_RING_BYTES - start)
                self._seen[:end] = bytes(end)


def _place(counter: int) -> int:
    return (counter >> 3) % _RING_BYTES
