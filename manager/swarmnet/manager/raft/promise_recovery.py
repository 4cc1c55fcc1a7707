"""What a manager asks the others before it takes part again on a copy of its directory (anchor.py), or on a
machine that went back in time (rollback_detection.py).

The directory may lack what the manager promised since: entries that it acknowledged, a vote. The others know:

1. It asks in which terms they are, and enters a later one: in that it never voted.
2. It asks again until enough of them have followed it there. They take nothing from earlier leaders then, who
   may still count on what is forgotten here. All that was ever agreed on is in the best log among theirs:
   this manager neither stands for election nor votes for anybody without its end (`Journal.joined_at`).

Enough are so many that one of them is in every majority that this manager can have been a part of.

A copy of an only manager waits a moment for others that joined since: those look for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import structlog

from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()
_COMPANY_S = 5.0
"""Others try to connect every second."""
_ALL: dict[str, int] = {"last_log_index": 0, "last_log_term": 0}
"""The end of a log for which nobody would vote: to be told is all that is asked for."""


@dataclass(frozen=True, slots=True)
class _Answer:
    """`end` is None from a 0.1.0 manager. `recalls`: that manager is on a copy itself."""

    term: int
    end: LogEnd | None
    members: Mapping[str, Member]
    recalls: bool

    @property
    def rank(self) -> tuple[int, int]:
        return (self.end.term, self.end.index) if self.end is not None else (0, 0)


class Recovery:
    """On the engine's thread, but for `missing`: whose answers it waits for.

    `settle` is called once the directory can be used as any other, with the term since which it is. `rival`:
    where another host speaks as this manager, which the others listen to.
    """

    def __init__(
        self,
        node_id: str,
        journal: Journal,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        settle: Callable[[int], None],
    ) -> None:
        self._node_id = node_id
        self._journal = journal
        self._raft = raft
        self._send = send
        self._settle = settle
        self._term = 0
        self._answers: dict[str, _Answer] = {}
        self._alone_at: float | None = None
        self.strangers: set[str] = set()
        """Managers that joined since, and have come."""
        self.over = False
        self.rival = ""
        self.missing: tuple[Member, ...] = tuple(raft.peers.values())
        if self.missing:
            log.warning(
                "state directory may be outdated; asking the other managers for missing entries",
                managers=sorted(each.address for each in self.missing),
            )
        else:  # a sole manager comes here after every reboot
            log.info("sole manager is waiting for managers that may have joined since", wait_s=_COMPANY_S)

    def ask(self) -> None:
        """Everybody who may know; to be repeated."""
        for node_id in sorted({*self._raft.peers, *self.strangers, *(each.node_id for each in self.missing)}):
            self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **_ALL})

    def is_alone(self, now: float) -> bool:
        """Whether it was the only manager, and nobody who knows better has come: then it goes on as it is."""
        if self._raft.peers or self._answers or self._term:
            return False
        self._alone_at = now + _COMPANY_S if self._alone_at is None else self._alone_at
        if now < self._alone_at:
            return False
        self._settle(self._raft.term)
        return True

    def answered(self, node_id: str, term: int, message: Message) -> None:
        """One of them, in `term` now, says where it stands."""
        if term < self._term:
            self._send(node_id, {"type": codec.STALE})
            self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **_ALL})
            return
        end = message["end"]
        if not self._raft.peers and end is not None and self._journal.end.holds_all_of(end):
            return  # it was removed: this copy is newer than what it has
        self.rival = ""
        members = {each.node_id: each for each in message["members"]}
        self._answers[node_id] = _Answer(term, message["end"], members, message["recalls"])
        if not self._is_enough():
            return
        if self._term == 0:
            self._term = max(self._raft.term, *(each.term for each in self._answers.values())) + 1
            self._raft.observe(self._term)
            self._answers.clear()
            self.missing = tuple(self._raft.peers.values())
            self.ask()
        else:
            self._finish(each.end for each in self._answers.values())

    def _is_enough(self) -> bool:
        """Whether enough members have answered, by the membership in the best log that was offered."""
        members = max(self._answers.values(), key=lambda each: each.rank).members
        others = members.keys() - {self._node_id}
        self.missing = tuple(members[each] for each in sorted(others - self._answers.keys()))
        sure = [each for each in others & self._answers.keys() if not self._answers[each].recalls]
        return not self.missing or len(sure) >= (len(members) + 1) // 2

    def _finish(self, ends: Iterable[LogEnd | None]) -> None:
        """0.1.0 managers report no log end. Then only an entry from a later leader ends the recovery."""
        known = [LogEnd(self._term, 0) if end is None else end for end in ends]
        self._journal.join_at(max(known, key=lambda end: (end.term, end.index)))
        self._journal.sync()
        self._settle(self._term)
        self.over, self.missing = True, ()
        log.info("this state directory is in use again", index=self._journal.last.index)
