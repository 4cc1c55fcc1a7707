"""One manager's part in elections: it asks the others, stands, and says to whom it would give its vote."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import structlog

from swarmnet.manager.raft.election import Election
from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.promise_recovery import Recovery
from swarmnet.manager.raft.rollback_detection import AgeExchange
from swarmnet.manager.raft.status import Measures
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()


class Candidacy:
    """What `election`'s timer and this manager's log say, put into effect; `send` is given a node id."""

    def __init__(
        self,
        me: Member,
        storage: Storage,
        election: Election,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        *,
        counts: Measures,
    ) -> None:
        self._election = election
        self._journal = storage.journal
        self._raft = raft
        self._send = send
        self._counts = counts
        self._me = me
        self._storage = storage
        self.age_exchange = AgeExchange(storage, raft, send, went_back=self._doubt_itself)
        self._recovery: Recovery | None = None
        """What it has to ask before it takes any part."""
        if storage.copied:
            self._recall()

    def missing(self) -> tuple[Member, ...]:
        """Who has to answer before this manager takes part. Any thread."""
        recovery = self._recovery
        return () if recovery is None else recovery.missing

    def is_alone(self) -> bool:
        """Whether it may lead at once: there is nobody to ask, and nobody was forgotten."""
        return not self._raft.peers and not self.may_be_outdated()

    def may_be_outdated(self) -> bool:
        """Whether others may know who the members are, and this one does not."""
        return self._recovery is not None or not self._journal.complete

    def rival(self) -> str:
        """The address of another host that speaks as this manager and is believed; empty without one. Any
        thread."""
        recovery = self._recovery
        return "" if recovery is None else recovery.rival

    def doubt(self, rival: str) -> None:
        """One of the others listens to that host. So this one may have missed what it promised there."""
        if self._recovery is None:
            log.error("another host has the identity and the state of this manager", address=rival)
            self._doubt_itself()
        assert self._recovery is not None, "it was made above"
        self._recovery.rival = rival

    def met(self, node_id: str) -> None:
        """A manager that this one does not know: it joined since this directory was copied."""
        if self._recovery is not None:
            self._recovery.strangers.add(node_id)

    def _doubt_itself(self) -> None:
        self._raft.observe(self._raft.term + 1)  # if it leads, it no longer does
        self._storage.doubt()
        self._recall()

    def _recall(self) -> None:
        self._recovery = Recovery(
            self._me.node_id, self._journal, self._raft, self._send, self._storage.settle
        )
        self._election.hurry(-math.inf)

    def recalls(self, node_id: str, term: int, message: Message, members: Iterable[Member]) -> bool:
        """Whether that is all that may come of a message: on a copy, nearly any answer could be a promise. So
        could what is said by one that went back in time."""
        if self.age_exchange.dismisses(node_id, message):
            if message["type"] == codec.PRE_VOTE_REQUEST:
                self.introduce(node_id, members)
            return True
        if self._recovery is None:
            return False
        match message["type"]:
            case codec.INTRODUCTION:
                self._recovery.answered(node_id, term, message)
                if self._recovery.over:
                    self._recovery = None
                return False
            case codec.PRE_VOTE_REQUEST:
                self.introduce(node_id, members)
            case codec.STALE:
                self._raft.observe(term)
        return True

    def go_on(self, now: float) -> None:
        """Ask the others if it is time, and stand if they said yes."""
        term, peers = self._raft.term, self._raft.peers
        self.age_exchange.go_on(now)
        if self._recovery is not None:
            if self._election.due(now):
                self._election.ask(now, term)
                self._recovery.ask()
            if self._recovery.is_alone(now):
                self._recovery = None
        elif self._raft.leads:
            self._election.rest(now)
        elif self._journal.complete and self._election.is_backed(term, peers):
            self._election.rest(now)
            log.info("standing for election", term=term + 1, last_leader=self._raft.leader_id)
            self._counts.elections += 1
            self._raft.campaign()
        elif self._election.due(now):
            self._election.ask(now, term)
            end = {"last_log_index": self._journal.end.index, "last_log_term": self._journal.end.term}
            for node_id in peers:
                self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **end})

    def stood_still(self, for_s: float) -> None:
        """Neither a leader is missed for that time, nor a majority: often all hosts of a hypervisor stand."""
        self._election.postpone(for_s)
        self._raft.postpone(for_s)

    def introduce(self, node_id: str, members: Iterable[Member]) -> None:
        """Tell somebody who asks for a vote who the members are, and how far this one is."""
        recalls = self._recovery is not None
        message = {"members": list(members), "end": self._journal.end, "recalls": recalls}
        self._send(node_id, {"type": codec.INTRODUCTION, **message})

    def asked(self, node_id: str, term: int, message: Message, now: float) -> None:
        """Somebody in `term` asks whether this manager would vote for it."""
        if self._is_loyal(now):
            return
        if self._holds_enough(message):
            self._send(node_id, {"type": codec.PRE_VOTE, "asked_in_term": term})
        else:
            self._election.hurry(now)

    def may_vote_for(self, message: Message, now: float) -> bool:
        """Whether a vote request is to be looked at: its sender has the log, and nobody else leads, unless
        the leader itself asked for the election."""
        return (message["handed_over"] or not self._is_loyal(now)) and self._holds_enough(message)

    def _is_loyal(self, now: float) -> bool:
        """Whether nobody gets this manager's vote now: it leads, or hears who does."""
        return self._raft.leads or self._election.has_leader(now)

    def _holds_enough(self, message: Message) -> bool:
        """Whether a candidate has all that this manager may have promised to keep."""
        theirs = LogEnd(message["last_log_term"], message["last_log_index"])
        return theirs.holds_all_of(self._journal.end) and theirs.holds_all_of(self._journal.joined_at)
