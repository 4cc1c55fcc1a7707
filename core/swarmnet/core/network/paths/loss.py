"""Detection of packet loss from the gaps in a peer's numbered probes.

A slow or stopped peer leaves no gap. An outage leaves only one, so gaps are counted and not lost probes: with
random loss, the share of probes that follow a gap equals the loss rate. The test is a cumulative sum (CUSUM).
"""

from typing import Final

_NUMBERS: Final = 255
_MAX_GAP_PROBES: Final = 8
"""A longer gap is an outage or a restart."""
_GAP_SCORE: Final = 12
"""Each probe without a gap subtracts 1, so the score grows if more than one probe in 13 is lost."""
_LOSSY_SCORE: Final = 8 * _GAP_SCORE
_CLEAR_PROBES: Final = 60
_MAX_CLEAR_PROBES: Final = 240
_RELAPSE_TICKS: Final = 3600


class LossMeter:
    """Numbers the probes to a peer, and judges those from it.

    `is_lossy` ends after a run of probes without a gap, whose length doubles with each relapse.
    """

    def __init__(self, seed: int) -> None:
        self._sent = seed
        self._heard = self._score = self._run = self._relapses_until = 0
        self._clearing_run = _CLEAR_PROBES

    @property
    def is_lossy(self) -> bool:
        return self._score >= _LOSSY_SCORE

    @property
    def wants_probes(self) -> bool:
        """True while loss is suspected or known. The usual rate of probes would take minutes to decide."""
        return self._score > 0

    def take_number(self) -> int:
        self._sent += 1
        return self._sent % _NUMBERS + 1

    def reuse_number(self) -> None:
        """Give the last number to the next probe too, because this host had no room to send it."""
        self._sent -= 1

    def excuse_gap(self) -> None:
        """Ignore a gap before the next probe, because this host had no room to receive."""
        self._heard = 0

    def hear(self, now: int, number: int) -> None:
        """Take the number of a probe that arrived."""
        previous, self._heard = self._heard, number
        missing = (number - previous - 1) % _NUMBERS if previous else 0
        if 0 < missing <= _MAX_GAP_PROBES:
            self._count_gap(now)
        elif not self.is_lossy:
            self._score = max(self._score - 1, 0)
        elif not missing:
            self._run += 1
            if self._run >= self._clearing_run:
                self._score, self._relapses_until = 0, now + _RELAPSE_TICKS

    def _count_gap(self, now: int) -> None:
        self._run = 0
        if self._score < _LOSSY_SCORE <= self._score + _GAP_SCORE:
            longer = min(2 * self._clearing_run, _MAX_CLEAR_PROBES)
            self._clearing_run = longer if now < self._relapses_until else _CLEAR_PROBES
        self._score = min(self._score + _GAP_SCORE, _LOSSY_SCORE)
