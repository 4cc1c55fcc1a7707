"""The Raft engine: on its own thread, it processes messages and proposals, ticks pysyncobj and returns
results.

Each step runs in this order:

  1. Process the queued proposals and messages.
  2. Send the replies; votes and acknowledgements only after the journal is synced.
  3. Append the proposals, then tick: commit, apply and replicate.
  4. Hand the results to the event loop.
  5. Sync the journal, if that has not happened yet.

A follower's reply to new entries is processed in a later step, so the leader never counts itself towards a
quorum before its own disk has the entries. A single member gets no replies, so it syncs before each tick.
"""

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import NotLeader, SwarmnetError
from swarmnet.manager.raft.acceptance import Acceptance, DiskSpace
from swarmnet.manager.raft.candidacy import Candidacy
from swarmnet.manager.raft.election import Election, Uniform
from swarmnet.manager.raft.entries import Change
from swarmnet.manager.raft.guard import Guard, Message, acknowledgement
from swarmnet.manager.raft.handover import Handover
from swarmnet.manager.raft.library import Callback, Consensus, Tuning
from swarmnet.manager.raft.member import LogEnd, Member
from swarmnet.manager.raft.outbox import Outbox, Replication, ThriftyQuorum
from swarmnet.manager.raft.presumed_members import PresumedMembers
from swarmnet.manager.raft.reads import Reader, Reads
from swarmnet.manager.raft.results import ChangeNotifier, EngineEvents, Results
from swarmnet.manager.raft.status import RaftMetrics, RaftStatus, status_of
from swarmnet.manager.raft.storage.compaction import LOG_BYTES, Compaction, run_in_thread
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.storage.erasure import Erasure
from swarmnet.manager.raft.storage.segments import Priority
from swarmnet.manager.raft.thread import NullScheduler, Pacer, RaftThread, StepScheduler, call_on_loop
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()

_BUSY_TICK_S: Final = 0.05
"""The longest pause between steps while work is unfinished."""
_IDLE_TICK_S: Final = 0.2
"""The longest pause otherwise. It exceeds a heartbeat period, so an idle follower only wakes for those,
but is short enough to notice a pause of the host before it looks like an election timeout.
"""
_ALONE_TICK_S: Final = 2.0
"""The pause of an idle leader without peers, whose only timer is the age of its log."""


class Engine:
    """One manager's Raft engine. Create it on the event loop; only `post` is thread-safe.

    All other methods run on the Raft thread. The keyword arguments let a simulator replace the clock,
    randomness, threads, event loop and pacing.
    """

    def __init__(
        self,
        me: Member,
        storage: Storage,
        events: EngineEvents,
        tuning: Tuning,
        *,
        clock: Callable[[], float] = time.monotonic,
        uniform: Uniform = random.uniform,
        run_in_background: Callable[[Callable[[], None]], None] = run_in_thread,
        run_on_loop: Callable[[Callable[[], None]], None] | None = None,
        pacer: StepScheduler | None = None,
    ) -> None:
        self._me = me
        self._events = events
        self._to_loop = run_on_loop or partial(call_on_loop, asyncio.get_running_loop())
        self._clock = clock
        self._journal = storage.journal
        self._posted: deque[Callable[[], None]] = deque()
        self._proposals: list[tuple[bytes, Callback]] = []
        self._pacer: StepScheduler = pacer or NullScheduler()
        self._stopping = False
        self._fatal_error: Exception | None = None
        self._outbox = Outbox(events, self._sync)
        self._quorum = ThriftyQuorum(tuning.defer_s)
        self._is_waiting = False
        self._ignorable = 0
        self._results = Results(self._to_loop, self._state_machine_failed, clock)
        self._result = self._results.add
        self._replication = Replication(tuning.defer_s)
        self._presumed_members = PresumedMembers()
        self._election = Election(tuning.election_min_s, tuning.election_max_s, uniform, self._clock())
        self._handed_over = False
        self.metrics = RaftMetrics()
        self._handover = Handover()
        self._disk_space = DiskSpace()
        self._reads = Reads()
        self._snapshots = Compaction(
            storage.snapshots,
            self._journal,
            storage.take_snapshot(),
            freeze=lambda done: self._result(partial(events.freeze, done)),
            installed=self._installed,
            applied_index=lambda: self._raft.applied_index,
            is_full=self._disk_space.is_full,
            broken=self.broken,
            wake=lambda: self.post(lambda: None),
            clock=clock,
            run_in_background=run_in_background,
        )
        self._erasure = Erasure(storage.keys, self._journal, self._snapshots, clock)
        peers = [each for node_id, each in self._journal.members().items() if node_id != me.node_id]
        self._raft = Consensus(
            me.node_id, peers, host=self, journal=self._journal, snapshots=self._snapshots, tuning=tuning
        )
        self._guard = Guard(self._journal, self._raft)
        self._acceptance = Acceptance(self._raft, self._journal, self._handover, self._disk_space)
        self.candidacy = Candidacy(me, storage, self._election, self._raft, self.send, metrics=self.metrics)
        self._notifier = ChangeNotifier(
            me, self._raft, self._journal, self._presumed_members, events=events, result=self._result
        )

    # Any thread

    def post(self, *actions: Callable[[], None]) -> None:
        """Queue functions to run in order on the Raft thread. Thread-safe.

        While the leader awaits a reply to new entries they stay queued, so that concurrent proposals are
        batched.
        """
        self._posted.extend(actions)
        if not self._is_waiting:
            self._pacer.wake()

    # On the Raft thread

    def run_on(self, thread: RaftThread) -> None:
        """Start taking part in Raft, with steps scheduled on `thread`."""
        self._pacer = Pacer(thread, self._step_or_fail, self.candidacy.on_stall)
        if self.candidacy.is_alone():
            self._raft.campaign()
        self._pacer.wake_local()

    def post_local(self, action: Callable[[], None]) -> None:
        """Queue a function for the next step. Unlike `post`, this must be called on the Raft thread."""
        if not self._stopping:
            self._posted.append(action)
            self._pacer.wake_local()

    def enqueue_message(self, node_id: str, term: int, message: Message) -> None:
        """Queue a message that a peer sent in `term`. The caller then calls `step_if_pending`."""
        if not self._stopping:  # a manager outlives its engine on a read-only disk
            self._posted.append(partial(self.received, node_id, term, message))

    def step_if_pending(self) -> None:
        """Run a step now if anything is queued."""
        if self._posted:
            self._pacer.run()

    def finish(self) -> None:
        """Stop taking part in Raft and sync the journal. A sync error is reported through `on_failure`."""
        self._stopping = True
        self._pacer.stop()
        try:
            self._sync()
        except OSError as error:
            self._fail(error)

    # Posted by the event loop

    def received(self, node_id: str, term: int, message: Message) -> None:
        """Process a message that a peer sent in `term`."""
        if self.candidacy.intercept(node_id, term, message, self._notifier.members().values()):
            return
        is_member = node_id in self._raft.peers
        if not is_member and not self._presumed_members.accepts(node_id, message["type"], self._clock()):
            return
        if message["type"] == codec.PRE_VOTE_REQUEST:
            self.candidacy.introduce(node_id, self._notifier.members().values())
        match message["type"]:
            case codec.PROBE:
                self.send(node_id, {**message, "type": codec.PROBE_REPLY})
            case codec.PROBE_REPLY:
                self._ignorable += not self._reads.replied(node_id, term, message["number"])
            case codec.STALE:
                self._raft.observe(term)
            case codec.INTRODUCTION:
                self._presumed_members.introduced(message["members"], self._clock())
            case "append_entries" | "request_vote" | codec.PRE_VOTE_REQUEST if term < self._raft.term:
                self.send(node_id, {"type": codec.STALE})
            case codec.PRE_VOTE_REQUEST:
                self.candidacy.handle_pre_vote_request(node_id, term, message, self._clock())
            case codec.PRE_VOTE:
                self._election.record_grant(node_id, message["asked_in_term"])
            case _:
                self._pass_to_library(node_id, term, message)

    def connected(self, node_id: str) -> None:
        self.candidacy.age_exchange.connected(node_id)
        self._raft.connected(node_id)
        self._quorum.connected(node_id)
        if node_id == self._raft.leader_id:
            self._election.reset(self._clock())

    def disconnected(self, node_id: str, *, refused: bool) -> None:
        """Handle a lost connection to a peer, and campaign early if it was the leader.

        If the leader `refused` this manager, do not campaign: that could undo this manager's removal.
        """
        self._raft.disconnected(node_id)
        self.candidacy.age_exchange.disconnected(node_id)
        self._quorum.disconnected(node_id)
        self._snapshots.cancel(node_id)
        if node_id == self._raft.leader_id and not refused:
            others = self._raft.peers.keys() - {node_id}
            self._election.leader_lost(self._clock(), sum(each < self._me.node_id for each in others))

    def propose(self, command: bytes, outcome: Callback, priority: Priority = Priority.ORDINARY) -> None:
        """Append a command to the log. `outcome` is called on the event loop right after it is applied or
        fails.
        """
        if priority is Priority.ORDINARY:
            self._proposals.append((command, outcome))
        else:
            self._append_proposals()
            self._append_or_refuse([(command, outcome)], len(command), priority)

    def change(self, change: Change, appended: Callback, committed: Callback) -> None:
        """Append a membership change. It takes effect when appended and is final when committed."""
        self._append_proposals()
        refusal = self._acceptance.check_change(self._clock())
        if refusal is None:
            self._raft.change(change, lambda error: self._result(partial(committed, error)))
            is_member = change.member.node_id in self._raft.peers
            if is_member is change.remove:
                refusal = NotLeader("this manager has only just been elected", hint="Try again in a moment.")
        self._result(partial(appended, refusal))

    def read(self, reader: Reader) -> None:
        self._reads.ask(lambda ok: self._result(partial(reader, ok)))

    def transfer(self, node_id: str | None = None) -> None:
        """Start a leadership transfer to `node_id`, or to the most up-to-date follower."""
        self._append_proposals()
        if self._raft.leads:
            self._handover.begin(node_id, self._clock())

    def report_status(self, done: Callable[[RaftStatus], None]) -> None:
        self._result(partial(done, status_of(self._raft, self._journal, self._snapshots.newest)))

    def report_admission(self, node_id: str, done: Callable[[LogEnd], None]) -> None:
        self._result(partial(done, self._journal.admission_of(node_id)))

    def unknown_peer_seen(self, peer: Member) -> None:
        if self.candidacy.may_be_outdated():
            self._presumed_members.introduced([peer], self._clock())
            self.candidacy.unknown_peer_seen(peer.node_id)

    def renew_data_key(self) -> None:
        self._erasure.begin(self._raft.applied_index)

    # Called by pysyncobj (library.Host)

    def apply(self, index: int, command: bytes) -> None:
        self._result(partial(self._events.apply, index, command))

    def send(self, node_id: str, message: Message) -> bool:
        if message["type"] == "apply_command":
            return False  # a deposed leader must not forward proposals
        if message["type"] == "request_vote":
            message = {**message, "handed_over": self._handed_over}
        elif message["type"] == "response_vote":
            self._election.reset(self._clock())
        elif message["type"] == "next_node_idx":
            message = {**message, "full": self._journal.full or self._snapshots.lacks_space()}
        elif message.get("entries"):
            if not self._disk_space.should_send(node_id, message["entries"], self._clock()):
                message = {**message, "entries": []}
            elif self._quorum.needs(node_id):
                self._quorum.record_sent(node_id, self._journal.last.index, self._clock())
            else:
                self._outbox.hold(node_id, self._guard.outgoing(message), self._raft.term)
                self._quorum.note_deferred(self._clock())
                return True
        self._outbox.add(node_id, self._guard.outgoing(message), self._raft.term)
        return True

    def broken(self, error: Exception) -> None:
        """Record an error that pysyncobj would swallow, so that this step fails before it sends anything."""
        self._fatal_error = error

    # One step

    def _step_or_fail(self) -> float | None:
        """Run one step. Return the seconds until the next one, or None if the engine has stopped."""
        if self._stopping:
            return None
        try:
            self._step()
            self._update_waiting()
            return self._pause_s()
        except Exception as error:
            self._fail(error)
            return None

    def _fail(self, error: Exception) -> None:
        log.exception("raft stopped")
        self._stopping = True
        self._results.end_with(partial(self._events.on_failure, error))

    def _update_waiting(self) -> None:
        """Decide whether the leader holds queued work until a follower replies, to batch proposals.

        The work waits no longer than the deferred appends do.
        """
        has_uncommitted = self._raft.leads and self._raft.commit_index < self._journal.last.index
        self._is_waiting = has_uncommitted and self._quorum.deferred_until < math.inf
        if self._posted and not self._is_waiting:  # posted while the leader was waiting
            self._pacer.wake_local()

    def _pause_s(self) -> float:
        """Return the seconds until the next step, if no message or request arrives first."""
        raft_, now = self._raft, self._clock()
        if not raft_.leads:
            pause_s = min(_IDLE_TICK_S, self._election.deadline - now)
        else:
            pause_s = min(_IDLE_TICK_S, raft_.heartbeat_in_s()) if raft_.peers else _ALONE_TICK_S
            pause_s = min(pause_s, min(self._replication.due_at, self._quorum.deferred_until) - now)
        if pause_s > _BUSY_TICK_S and self._is_busy(now):
            return _BUSY_TICK_S
        return max(0.0, pause_s)

    def _is_busy(self, now: float) -> bool:
        """Report whether there is unfinished work that only further steps advance."""
        return (
            self._raft.applied_index < self._journal.last.index
            or not self._reads.idle
            or self._handover.in_progress(now)
            or self._erasure.in_progress
            or self._journal.size_bytes > LOG_BYTES
        )

    def _step(self) -> None:
        if not self._run_posted():
            return
        self._transmit()
        self.candidacy.advance(self._clock())
        self._tick()
        self._handed_over = False
        if self._erasure.step(self._raft.applied_index) or self._journal.size_bytes > LOG_BYTES:
            self._raft.compact()
        self._hand_over()
        self._serve_reads()
        self._send_deferred()
        self._transmit()
        self._notifier.notify(self._clock(), self.metrics)
        self._results.flush()
        self._sync()
        self._journal.release()

    def _run_posted(self) -> bool:
        """Run the functions queued for the Raft thread. Return False if all were ignorable replies."""
        taken, self._ignorable = len(self._posted), 0
        for _ in range(taken):
            self._posted.popleft()()
        return taken == 0 or self._ignorable < taken

    def _tick(self) -> None:
        raft_, journal = self._raft, self._journal
        self._append_proposals()
        if not raft_.peers:
            self._sync()
        replicates = raft_.leads and self._replication.is_due(journal, self._clock())
        if replicates:
            self._quorum.choose(raft_.peers, raft_.term, self._clock())
            raft_.append_soon()
        raft_.tick()
        if replicates:
            self._replication.sent(journal, raft_)
        elif raft_.leads:
            self._replication.note_commit(raft_, self._clock())

    def _append_proposals(self) -> None:
        """Append or refuse the queued proposals: together if all fit on the disk, or else one by one."""
        if not self._proposals:
            return
        proposals, self._proposals = self._proposals, []
        size_bytes = sum(len(command) for command, _ in proposals)
        if self._journal.has_space(size_bytes, len(proposals)):
            self._append_or_refuse(proposals, size_bytes)
        else:
            for each in proposals:
                self._append_or_refuse([each], len(each[0]))

    def _append_or_refuse(
        self, proposals: list[tuple[bytes, Callback]], size_bytes: int, priority: Priority = Priority.ORDINARY
    ) -> None:
        now, done = self._clock(), self._proposal_done
        if (refusal := self._acceptance.check_command(size_bytes, now, priority)) is None:
            self._raft.append([(command, partial(done, outcome, now)) for command, outcome in proposals])
        else:
            for _, outcome in proposals:
                done(outcome, now, refusal)

    def _send_deferred(self) -> None:
        """Once they are due, send the log appends held back from followers that the quorum did not need."""
        now = self._clock()
        if self._quorum.deferral_expired(now):
            for node_id in self._outbox.release():
                self._quorum.record_sent(node_id, self._journal.last.index, now)

    def _proposal_done(self, outcome: Callback, proposed_at: float, error: SwarmnetError | None) -> None:
        if error is None:
            self.metrics.commits.observe(self._clock() - proposed_at)
        else:
            self.metrics.failed += 1
        self._result(partial(outcome, error))

    def _sync(self) -> None:
        began = self._clock() if self._journal.dirty else None
        self._journal.sync()
        if began is not None:
            self.metrics.syncs.observe(self._clock() - began)

    def _hand_over(self) -> None:
        now = self._clock()
        if not self._raft.leads:
            self._handover.end()
        elif self._handover.is_due(now) and self._raft.transfer(self._handover.target):
            self._handover.record_attempt(now)

    def _pass_to_library(self, node_id: str, term: int, message: Message) -> None:
        counted = False
        match message["type"]:
            case "request_vote" if not self.candidacy.may_vote_for(message, self._clock()):
                return
            case "append_entries":
                self._election.leader_heard(self._clock())
            case "next_node_idx":
                self._disk_space.record_report(node_id, self._clock(), full=message["full"])
                self._quorum.record_reply(node_id, message["next_node_idx"], self._clock())
                counted = True
            case "timeout_now" if node_id == self._raft.leader_id:
                self._handed_over = True
                self.metrics.elections += 1
        verdict = self._guard.incoming(node_id, term, message)
        if verdict.message is not None:
            self._raft.receive(node_id, verdict.message)
        if verdict.acknowledge is not None and self._raft.term == term:
            self.send(node_id, acknowledgement(verdict.acknowledge))
        if counted and not self._can_progress():
            self._ignorable += 1

    def _can_progress(self) -> bool:
        """Report whether the leader can commit entries or is transferring leadership, which cannot wait."""
        return self._raft.can_commit() or self._handover.in_progress(self._clock())

    def _installed(self, snapshot: raft.RaftSnapshot) -> None:
        self._guard.snapshot_installed(snapshot.last.index)
        self._result(partial(self._events.restore, snapshot.state))

    def _serve_reads(self) -> None:
        if self._reads.idle:
            return
        raft_ = self._raft
        if raft_.leads:
            committed_in_term = self._journal.term_at(raft_.commit_index) == raft_.term
            for number in self._reads.due(
                raft_.term, raft_.commit_index if committed_in_term else None, self._clock()
            ):
                for node_id in raft_.peers:
                    self.send(node_id, {"type": codec.PROBE, "number": number})
        for reader in self._reads.refused(raft_.term if raft_.leads else None):
            reader(False)
        for reader in self._reads.answered(raft_.term, raft_.applied_index, raft_.peers.keys()):
            reader(True)

    def _transmit(self) -> None:
        """Send the queued Raft messages, or raise the fatal error that `broken` recorded."""
        if self._fatal_error is not None:
            raise self._fatal_error
        self._outbox.flush()

    def _state_machine_failed(self, error: Exception) -> None:
        """Stop the engine because the state machine failed. Runs on the event loop."""
        self._stopping = True
        self._events.on_failure(error)
