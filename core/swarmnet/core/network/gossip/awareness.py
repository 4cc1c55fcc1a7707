"""Lifeguard's local health awareness: a node that misses many acks may itself be the slow one."""


class Awareness:
    """This node's health score, from 0 (healthy) to `max_score`.

    Timeouts are multiplied by 1 + score, so that a slow node waits longer before it suspects others.
    """

    def __init__(self, max_score: int) -> None:
        self._max_score = max_score
        self.score = 0
        self._rtt_s = 0.0

    def add(self, change: int) -> None:
        self.score = min(max(self.score + change, 0), self._max_score)

    def record_rtt(self, seconds: float) -> None:
        """Add a sample to the round-trip time estimate, which is smoothed as in TCP (RFC 6298)."""
        self._rtt_s += (seconds - self._rtt_s) / 8

    def timeout(self, seconds: float) -> float:
        """Return a probe's ack timeout: `seconds` or three round trips if longer, times 1 + health score."""
        return self.scale(max(seconds, 3 * self._rtt_s))

    def scale(self, seconds: float) -> float:
        return seconds * (1 + self.score)
