"""Replay protection: a sliding window over one sender's counters (RFC 4303, appendix A2)."""

from typing import Final

WINDOW: Final = 1024
"""How far behind the highest counter a late message may be."""
_WORD_BITS: Final = 32
_RING_WORDS: Final = 2 * WINDOW // _WORD_BITS
"""Twice the window, so that clearing bits for new counters never clears one inside the window."""


class ReplayWindow:
    """The record of which of the last WINDOW counters were seen. Counters start at 1.

    `is_fresh` changes nothing, so it can run before an expensive check. Call `accept` only after the message
    is authenticated; otherwise a forger could use up future counters.
    """

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = 0
        self._seen = [0] * _RING_WORDS  # a ring with one bit per counter (RFC 6479)

    def is_fresh(self, counter: int) -> bool:
        """Report whether the counter is unseen and not older than the window."""
        behind = self._highest - counter
        if behind < 0:
            return True
        word, bit = counter // _WORD_BITS, 1 << counter % _WORD_BITS
        return counter > 0 and behind < WINDOW and not self._seen[word % _RING_WORDS] & bit

    def accept(self, counter: int) -> bool:
        """Record the counter as seen. Return False, and change nothing, if it is a replay or too old."""
        if not self.is_fresh(counter):
            return False
        word = counter // _WORD_BITS
        if counter > self._highest:
            for reused in range(max(self._highest // _WORD_BITS, word - _RING_WORDS) + 1, word + 1):
                self._seen[reused % _RING_WORDS] = 0
            self._highest = counter
        self._seen[word % _RING_WORDS] |= 1 << counter % _WORD_BITS
        return True

    def is_too_old(self, counter: int) -> bool:
        """Report whether the counter has fallen out of the window."""
        return self._highest - counter >= WINDOW
