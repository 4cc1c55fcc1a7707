"""Path MTU discovery without ICMP, after RFC 8899, with several sizes in each round trip."""

from typing import Final

_RECHECK_TICKS: Final = 16
_IDLE_RECHECK_TICKS: Final = 240
_SPLITS: Final = 10
_CONFIRMATIONS: Final = 5
"""The trials in which a size must be the largest to arrive. Fewer would mistake loss for a limit."""
_COPIES: Final = 4
"""Further probes of the next larger size in those trials, so that even heavy loss lets one through."""
_HOLD_TICKS: Final = 40
_MAX_HOLD_TICKS: Final = 1800


class MtuSearch:
    """The search for the largest packet that reaches a peer, among the multiples of `step` from `floor`.

    `limit` is the result, or 0 if the path carries all that both interfaces do. After it falls, it does not
    rise for a time that doubles with each relapse.
    """

    def __init__(self, floor: int, step: int, trial: int) -> None:
        self.floor, self._step = floor, step
        self.trial = trial
        self.limit = 0
        self.searching = False
        self._sizes: list[int] = []
        """The sizes of the trial that awaits its answer."""
        self._ceiling = self._low = self._high = self._confirmed = self._missed = 0
        self._due = self._held_until = self._hold = self._rests_until = 0

    def is_due(self, now: int) -> bool:
        return now >= self._due and not self._sizes

    def may_rest(self, now: int, ceiling: int) -> bool:
        """Report whether an idle path can skip a trial, because the last one delivered the full size."""
        return now < self._rests_until and ceiling // self._step * self._step == self._ceiling

    def hurry(self) -> None:
        """Make the next trial due at once, in place of one that awaits its answer."""
        self._due, self._sizes = 0, []

    def begin_trial(self, now: int, ceiling: int) -> list[int]:
        """Return the sizes to send. `ceiling` is the smaller of the two interfaces' MTUs."""
        step = self._step
        self._ceiling = top = ceiling // step * step
        sizes = {top, self.limit, self.limit + step} if self.limit else {top}
        if self.searching:
            sizes.add(self._low + step)
            sizes.update(self._low + (self._high - self._low) * n // _SPLITS for n in range(_SPLITS + 1))
        if self.limit and now < self._held_until:
            top = min(top, self.limit)
        self.trial, self._rests_until = self.trial % 0xFFFF + 1, 0
        self._sizes = sorted({min(each // step * step, top) for each in sizes})
        if self.searching and self._confirmed:
            return self._sizes + [min(self._low + step, top)] * _COPIES
        return self._sizes

    def answer(self, now: int, trial: int, largest: int) -> None:
        """Take the peer's report of the largest size that arrived in a trial."""
        if not self._sizes or trial != self.trial:
            return
        sizes, self._sizes = self._sizes, []
        largest = largest if largest in sizes else 0
        if largest == self._ceiling:
            self._finish(now, self.limit if self.limit >= largest else 0)
            self._rests_until = now + _IDLE_RECHECK_TICKS
        elif largest and largest == self.limit and not (self.searching and self._low > largest):
            self._finish(now, largest)
        elif not self.searching or largest > self._low:
            self.searching, self._confirmed, self._missed = True, 0, 0
            self._low = max(largest, self.floor)
            self._high = next((each for each in sizes if each > self._low), self._ceiling)
        elif largest == self._low:
            self._confirmed, self._missed = self._confirmed + 1, 0
            if self._confirmed == _CONFIRMATIONS:
                self._finish(now, largest)
        else:
            self._missed += 1
            if self._missed == _CONFIRMATIONS:  # the path changed during the search
                self._finish(now, self.limit)

    def _finish(self, now: int, limit: int) -> None:
        if 0 < limit < (self.limit or self._ceiling):
            relapse = now < self._held_until + _MAX_HOLD_TICKS
            self._hold = min(max(2 * self._hold * relapse, _HOLD_TICKS), _MAX_HOLD_TICKS)
            self._held_until = now + self._hold
        self.limit, self.searching, self._due = limit, False, now + _RECHECK_TICKS
