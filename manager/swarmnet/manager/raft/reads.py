"""Linearizable reads (Raft's ReadIndex): a quorum confirms that this manager is still the leader.

One round of probes serves all readers that were waiting when it started. They may proceed once the state
machine has applied the commit index from the start of the round.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

_PROBE_AGAIN_S: Final = 0.05

Reader = Callable[[bool], None]
"""Called once: with True if the local state is now current, or False if leadership was lost."""


@dataclass(slots=True)
class _Round:
    term: int
    commit_index: int
    readers: list[Reader]
    replied: set[str] = field(default_factory=set)


class Reads:
    """The pending linearizable reads of one manager. Pure: methods return what to send and whom to call."""

    def __init__(self) -> None:
        self._waiting: list[Reader] = []
        self._rounds: dict[int, _Round] = {}
        self._number = 0
        self._probe_again_at = 0.0

    @property
    def idle(self) -> bool:
        """True if no read is pending."""
        return not self._waiting and not self._rounds

    def ask(self, reader: Reader) -> None:
        self._waiting.append(reader)

    def due(self, term: int, commit_index: int | None, now: float) -> list[int]:
        """Return the ReadIndex rounds to probe now: a new one for the waiting readers, or all open ones
        again.

        Probes are repeated because they may be lost or reach a member in an older term. `commit_index` is
        None until the leader has committed an entry in its term, since it does not know the commit index
        before.
        """
        numbers: list[int] = []
        if self._waiting and commit_index is not None:
            self._number += 1
            self._rounds[self._number] = _Round(term, commit_index, self._waiting)
            self._waiting = []
            numbers = [self._number]
        elif now >= self._probe_again_at:
            numbers = list(self._rounds)
        if numbers:
            self._probe_again_at = now + _PROBE_AGAIN_S
        return numbers

    def replied(self, node_id: str, term: int, number: int) -> bool:
        """Record a member's reply to the ReadIndex probe `number`. Return True if that round is still open.

        The reply also counts for earlier rounds, whose probes are not repeated while new rounds keep
        starting.
        """
        found = self._rounds.get(number)
        if found is None or found.term != term:
            return False
        for earlier, round_ in self._rounds.items():
            if earlier <= number and round_.term == term:
                round_.replied.add(node_id)
        return True

    def answered(self, term: int, applied_index: int, peers: Collection[str]) -> list[Reader]:
        """Remove and return the linearizable reads that a quorum has confirmed and whose index is applied."""
        done: list[Reader] = []
        for number, round_ in list(self._rounds.items()):
            majority = 2 * (1 + len(round_.replied.intersection(peers))) > 1 + len(peers)
            if round_.term == term and majority and applied_index >= round_.commit_index:
                done += self._rounds.pop(number).readers
        return done

    def refused(self, term: int | None) -> list[Reader]:
        """Remove and return the linearizable reads to fail: those of other Raft terms, or all for None."""
        gone: list[Reader] = []
        if term is None:
            gone, self._waiting = self._waiting, []
        for number, each in list(self._rounds.items()):
            if each.term != term:
                gone += self._rounds.pop(number).readers
        return gone
