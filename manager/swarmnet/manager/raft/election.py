"""The election timer, with PreVote and leader stickiness.

A manager that misses its leader first asks whether it would be elected (PreVote), and starts a new term only
with a quorum behind it. A manager that hears from a leader rejects both pre-votes and votes, so a
partitioned, removed or rolled-back manager cannot depose a healthy leader. Votes for a leadership transfer
are exempt. (Ongaro, Consensus: Bridging Theory and Practice, 3.10, 4.2.3 and 9.6; etcd's PreVote and
CheckQuorum.)
"""

import math
from collections.abc import Callable, Collection
from typing import Final

_LEADER_LOST_S: Final = 0.1
_STAGGER_S: Final = 0.2
"""Followers campaign once their connection to the leader has been broken for `_LEADER_LOST_S`. They start in
node ID order, `_STAGGER_S` apart, to avoid a split vote.
"""
_RETRY_S: Final = 0.1
"""The pre-vote retry interval: peers may not have missed the leader yet, or may still be connecting."""

Uniform = Callable[[float, float], float]
"""Returns a random number between two bounds."""


class Election:
    """One manager's election timer and pre-vote tally. Pure; times are monotonic seconds.

    The election timeout is random, between `min_s` and `max_s`.
    """

    def __init__(self, min_s: float, max_s: float, uniform: Uniform, now: float) -> None:
        self._min_s = min_s
        self._max_s = max_s
        self._uniform = uniform
        self._heard_at = now  # a leader may have been heard just before a restart
        self._deadline = now
        self._pre_vote_term: int | None = None
        self._granted: set[str] = set()
        self.reset(now)

    @property
    def deadline(self) -> float:
        """The time at which the timer expires, unless a leader is heard first."""
        return self._deadline

    def reset(self, now: float) -> None:
        """Restart the timer with a new random timeout, and discard any pre-vote in progress."""
        self._deadline = now + self._uniform(self._min_s, self._max_s)
        self._pre_vote_term = None

    def leader_heard(self, now: float) -> None:
        """Record a message from the current term's leader and restart the timer."""
        self._heard_at = now
        self.reset(now)

    def postpone(self, by_s: float) -> None:
        """Extend the timer by the time for which this process was paused and could not hear the leader."""
        self._heard_at += by_s
        self._deadline += by_s

    def leader_lost(self, now: float, position: int) -> None:
        """Shorten the election timer after the connection to the leader broke.

        `position` is the number of managers that campaign before this one, which avoids split votes.
        """
        self._heard_at = -math.inf
        self._deadline = min(self._deadline, now + _LEADER_LOST_S + position * _STAGGER_S)

    def expire(self, now: float) -> None:
        """Make the timer expire now, for example because a peer with a shorter log also misses the leader."""
        self._deadline = min(self._deadline, now)

    def has_leader(self, now: float) -> bool:
        """Report whether a leader was heard within the minimum election timeout."""
        return now < self._heard_at + self._min_s

    def is_due(self, now: float) -> bool:
        return now >= self._deadline

    def start_pre_vote(self, now: float, term: int) -> None:
        """Record that pre-vote requests are being sent in `term`. Earlier grants in that term still count."""
        if self._pre_vote_term != term:
            self._pre_vote_term, self._granted = term, set()
        self._deadline = now + _RETRY_S

    def record_grant(self, node_id: str, term: int) -> None:
        """Count a peer's grant of a pre-vote that was requested in `term`."""
        if term == self._pre_vote_term:
            self._granted.add(node_id)

    def has_quorum(self, term: int, peers: Collection[str]) -> bool:
        """Report whether a quorum has granted this manager's pre-vote in `term`."""
        return self._pre_vote_term == term and 2 * (1 + len(self._granted.intersection(peers))) > 1 + len(
            peers
        )
