"""A manager's part in elections: sending pre-votes, campaigning, and deciding on votes."""

import math
from collections.abc import Callable, Iterable

import structlog

from swarmnet.manager.raft.election import Election
from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.promise_recovery import Recovery
from swarmnet.manager.raft.rollback_detection import AgeExchange
from swarmnet.manager.raft.status import RaftMetrics
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()


class Candidacy:
    """Runs this manager's Raft elections, and keeps it out of them while its log may have lost entries."""

    def __init__(
        self,
        me: Member,
        storage: Storage,
        election: Election,
        raft: Consensus,
        send: Callable[[str, Message], bool],
        *,
        metrics: RaftMetrics,
    ) -> None:
        self._election = election
        self._journal = storage.journal
        self._raft = raft
        self._send = send
        self._metrics = metrics
        self._me = me
        self._storage = storage
        self.age_exchange = AgeExchange(storage, raft, send, on_rollback=self._step_down_and_recover)
        self._recovery: Recovery | None = None
        """The recovery that must finish before this manager takes part in Raft, if any."""
        if storage.copied:
            self._start_recovery()

    def missing(self) -> tuple[Member, ...]:
        """Return the members whose replies this manager's recovery still needs. Thread-safe."""
        recovery = self._recovery
        return () if recovery is None else recovery.missing

    def is_alone(self) -> bool:
        """Report whether this is certainly the only member, so that it can become leader immediately."""
        return not self._raft.peers and not self.may_be_outdated()

    def may_be_outdated(self) -> bool:
        """Report whether this manager's member list may be outdated, because it is recovering or still
        joining.
        """
        return self._recovery is not None or not self._journal.complete

    def duplicate_address(self) -> str:
        """Return the address of another host that peers accept as this manager, or "". Thread-safe."""
        recovery = self._recovery
        return "" if recovery is None else recovery.duplicate_address

    def duplicate_found(self, address: str) -> None:
        """Start recovery because a peer accepts another host, at `address`, as this manager.

        That host may have cast votes or acknowledged entries that this one does not know about.
        """
        if self._recovery is None:
            log.error("another host has this manager's identity and state", address=address)
            self._step_down_and_recover()
        assert self._recovery is not None, "recovery was started above"
        self._recovery.duplicate_address = address

    def unknown_peer_seen(self, node_id: str) -> None:
        """Make Raft recovery also ask a manager that joined after this state directory was copied."""
        if self._recovery is not None:
            self._recovery.unknown_peers.add(node_id)

    def _step_down_and_recover(self) -> None:
        self._raft.observe(self._raft.term + 1)  # makes a leader step down
        self._storage.mark_outdated()
        self._start_recovery()

    def _start_recovery(self) -> None:
        self._recovery = Recovery(
            self._me.node_id, self._journal, self._raft, self._send, self._storage.mark_current
        )
        self._election.expire(-math.inf)

    def intercept(self, node_id: str, term: int, message: Message, members: Iterable[Member]) -> bool:
        """Handle a message for recovery and rollback detection. Return True if Raft must not process it.

        A recovering manager must not answer most messages, because the answer could be a vote or an
        acknowledgement. Messages from a peer that was rolled back are dropped for the same reason.
        """
        if self.age_exchange.intercept(node_id, message):
            if message["type"] == codec.PRE_VOTE_REQUEST:
                self.introduce(node_id, members)
            return True
        if self._recovery is None:
            return False
        match message["type"]:
            case codec.INTRODUCTION:
                self._recovery.answered(node_id, term, message)
                if self._recovery.done:
                    self._recovery = None
                return False
            case codec.PRE_VOTE_REQUEST:
                self.introduce(node_id, members)
            case codec.STALE:
                self._raft.observe(term)
        return True

    def advance(self, now: float) -> None:
        """Drive recovery and elections: request pre-votes on timeout, and campaign once a quorum agrees."""
        term, peers = self._raft.term, self._raft.peers
        self.age_exchange.advance(now)
        if self._recovery is not None:
            if self._election.is_due(now):
                self._election.start_pre_vote(now, term)
                self._recovery.ask()
            if self._recovery.is_alone(now):
                self._recovery = None
        elif self._raft.leads:
            self._election.reset(now)
        elif self._journal.complete and self._election.has_quorum(term, peers):
            self._election.reset(now)
            log.info("standing for election", term=term + 1, last_leader=self._raft.leader_id)
            self._metrics.elections += 1
            self._raft.campaign()
        elif self._election.is_due(now):
            self._election.start_pre_vote(now, term)
            end = {"last_log_index": self._journal.end.index, "last_log_term": self._journal.end.term}
            for node_id in peers:
                self._send(node_id, {"type": codec.PRE_VOTE_REQUEST, **end})

    def on_stall(self, for_s: float) -> None:
        """Extend the election and quorum timeouts after this process was paused for `for_s` seconds.

        A hypervisor often pauses all its guests together, so the silence says nothing about the peers.
        """
        self._election.postpone(for_s)
        self._raft.postpone(for_s)

    def introduce(self, node_id: str, members: Iterable[Member]) -> None:
        """Send the member list and this manager's last log position to a peer that requested a pre-vote."""
        recalls = self._recovery is not None
        message = {"members": list(members), "end": self._journal.end, "recalls": recalls}
        self._send(node_id, {"type": codec.INTRODUCTION, **message})

    def handle_pre_vote_request(self, node_id: str, term: int, message: Message, now: float) -> None:
        """Grant a pre-vote if there is no live leader and the candidate's log is up to date."""
        if self._has_live_leader(now):
            return
        if self._is_up_to_date(message):
            self._send(node_id, {"type": codec.PRE_VOTE, "asked_in_term": term})
        else:
            self._election.expire(now)

    def may_vote_for(self, message: Message, now: float) -> bool:
        """Report whether a vote request may be granted.

        The candidate's log must be up to date, and there must be no live leader unless this is a leadership
        transfer.
        """
        return (message["handed_over"] or not self._has_live_leader(now)) and self._is_up_to_date(message)

    def _has_live_leader(self, now: float) -> bool:
        """Report whether this manager is the leader or has recently heard from one."""
        return self._raft.leads or self._election.has_leader(now)

    def _is_up_to_date(self, message: Message) -> bool:
        """Report whether a candidate's log contains every entry that this manager may have acknowledged."""
        candidate_end = LogEnd(message["last_log_term"], message["last_log_index"])
        return candidate_end.is_at_least(self._journal.end) and candidate_end.is_at_least(
            self._journal.joined_at
        )
