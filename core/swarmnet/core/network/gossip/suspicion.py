"""Lifeguard's suspicion timeout, which shrinks as more members confirm the suspicion."""

from math import log, log10

from swarmnet.core.network.gossip.timing import Timing


class Suspicion:
    """A running SWIM suspicion of one member at one incarnation.

    `evidence` is set once the member has failed to answer this node's own pings. `verdict_left` is None until
    the timeout or a rumor says that the member is gone; it is then True for left and False for dead. The
    member is declared down only when both are set.
    """

    __slots__ = (
        "_accusers", "_expected", "_max_s", "_min_s", "_started",
        "awaits_answer", "evidence", "silent", "verdict_left"
    )  # fmt: skip

    def __init__(self, members: int, timing: Timing, now: float) -> None:
        self._started = now
        self._accusers: set[str] = set()
        self._expected = max(min(timing.confirmations, members - 2), 0)
        self._min_s = timing.suspicion_s * max(2.0, log10(max(members, 1)))
        self._max_s = self._min_s * (timing.suspicion_slack if self._expected else 1.0)
        self.awaits_answer = False
        self.evidence = False
        self.silent = 0
        """The number of consecutive unanswered pings."""
        self.verdict_left: bool | None = None

    def confirm(self, accuser: str) -> bool:
        """Record a suspecting member. Return True if it is new and more confirmations were still needed.

        The first accuser starts the suspicion and does not count as a confirmation.
        """
        if accuser in self._accusers or len(self._accusers) > self._expected:
            return False
        self._accusers.add(accuser)
        return True

    def answered(self) -> None:
        """Record that the suspected member answered this node's ping, which resets the missed pings."""
        self.awaits_answer = self.evidence = False
        self.silent = 0

    @property
    def deadline(self) -> float:
        """Return the time at which the suspicion expires. The timeout falls logarithmically with
        confirmations.
        """
        confirmed = max(len(self._accusers) - 1, 0)
        if not self._expected:
            return self._started + self._min_s
        done = log(confirmed + 1) / log(self._expected + 1)
        return self._started + max(self._min_s, self._max_s - done * (self._max_s - self._min_s))
