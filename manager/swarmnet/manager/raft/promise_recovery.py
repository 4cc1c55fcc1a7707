"""Safe rejoining of a manager whose directory was copied (anchor.py) or rolled back (rollback_detection.py).

The directory may lack promises made since: acknowledged entries and votes. The manager recovers in two
rounds:

  1. It asks its peers for their terms and enters a later term, in which it has never voted.
  2. It asks again until enough peers have followed it into that term. They then reject earlier leaders,
     which may still rely on the lost promises. The best of their logs holds every committed entry, so
     this manager does not campaign, or vote for a candidate, without that log's end (`Journal.joined_at`).

Enough peers are a set that intersects every quorum of which this manager can have been part.

A copy of a sole manager waits briefly, because managers that joined since will try to connect to it.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import structlog

from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()
_SOLE_WAIT_S = 5.0
"""The time that a sole manager waits for unknown peers, which try to connect every second."""
_EMPTY_LOG: dict[str, int] = {"last_log_index": 0, "last_log_term": 0}
"""A log position that wins no pre-vote, for requests that only ask for an introduction."""


@dataclass(frozen=True, slots=True)
class _Answer:
    """A peer's reply to a manager that is recovering from outdated state: its term, log end and members.

    `recalls` is true if the peer is recovering too.
    """

    term: int
    end: LogEnd
    members: Mapping[str, Member]
    recalls: bool

    @property
    def rank(self) -> tuple[int, int]:
        return self.end.term, self.end.index


class Recovery:
    """The recovery of a manager whose restored state may lack votes and acknowledgements that it has sent.

    It runs on the Raft thread, but `missing`, the members whose replies are awaited, may be read from any
    thread. `mark_current` is called with the new term when the recovery ends. `duplicate_address` is the
    address of another host that the peers accept as this manager.
    """

    def __init__(
        self,
        node_id: str,
        journal: Journal,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        mark_current: Callable[[int], None],
    ) -> None:
        self._node_id = node_id
        self._journal = journal
        self._raft = raft
        self._send = send
        self._mark_current = mark_current
        self._term = 0
        self._answers: dict[str, _Answer] = {}
        self._alone_at: float | None = None
        self.unknown_peers: set[str] = set()
        """Managers that joined after the copy was made and have connected since."""
        self.done = False
        self.duplicate_address = ""
        self.missing: tuple[Member, ...] = tuple(raft.peers.values())
        if self.missing:
            log.warning(
                "state directory may be outdated; asking the other managers for missing entries",
                managers=sorted(each.address for each in self.missing),
            )
        else:  # a sole manager comes here after every reboot
            log.info("sole manager is waiting for managers that may have joined since", wait_s=_SOLE_WAIT_S)

    def ask(self) -> None:
        """Ask every known Raft peer for its term, log end and member list. Called repeatedly."""
        for node_id in sorted(
            {*self._raft.peers, *self.unknown_peers, *(each.node_id for each in self.missing)}
        ):
            self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **_EMPTY_LOG})

    def is_alone(self, now: float) -> bool:
        """Finish recovery and return True if this is the only Raft member and no peer connected in time."""
        if self._raft.peers or self._answers or self._term:
            return False
        self._alone_at = now + _SOLE_WAIT_S if self._alone_at is None else self._alone_at
        if now < self._alone_at:
            return False
        self._mark_current(self._raft.term)
        return True

    def answered(self, node_id: str, term: int, message: Message) -> None:
        """Record a peer's term, log end and members. With enough replies, start the next round or finish."""
        if term < self._term:
            self._send(node_id, {"type": codec.STALE})
            self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **_EMPTY_LOG})
            return
        end = message["end"]
        if not self._raft.peers and end is not None and self._journal.end.is_at_least(end):
            return  # the peer was removed: this copy is newer than its log
        self.duplicate_address = ""
        members = {each.node_id: each for each in message["members"]}
        self._answers[node_id] = _Answer(term, message["end"], members, message["recalls"])
        if not self._has_enough_replies():
            return
        if self._term == 0:
            self._term = max(self._raft.term, *(each.term for each in self._answers.values())) + 1
            self._raft.observe(self._term)
            self._answers.clear()
            self.missing = tuple(self._raft.peers.values())
            self.ask()
        else:
            self._finish(each.end for each in self._answers.values())

    def _has_enough_replies(self) -> bool:
        """Report whether enough Raft members have replied, counted by the member list of the newest log."""
        members = max(self._answers.values(), key=lambda each: each.rank).members
        others = members.keys() - {self._node_id}
        self.missing = tuple(members[each] for each in sorted(others - self._answers.keys()))
        reliable = [each for each in others & self._answers.keys() if not self._answers[each].recalls]
        return not self.missing or len(reliable) >= (len(members) + 1) // 2

    def _finish(self, ends: Iterable[LogEnd]) -> None:
        """End the recovery, and record the most recent log end among the peers, which voting requires."""
        self._journal.join_at(max(ends, key=lambda end: (end.term, end.index)))
        self._journal.sync()
        self._mark_current(self._term)
        self.done, self.missing = True, ()
        log.info("recovery finished; state directory is in use again", index=self._journal.last.index)
