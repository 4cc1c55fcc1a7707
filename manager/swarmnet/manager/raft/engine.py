"""Raft on its thread: takes what peers and the event loop send, ticks the library, hands back results.

Each step, in this order: what was posted, commands and messages; answers to those messages leave, promises
among them only after the journal is on disk; commands are appended; a tick commits, applies, and sends
followers what is new; then results go to the event loop; then the journal is synced, at the latest. A
follower's reply to new entries is only looked at in a later step, so the leader never counts itself before
its own disk has them. Without other members there is no reply to wait for: sync before each tick.
"""

from __future__ import annotations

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
from swarmnet.manager.raft.outbox import Majority, Outbox, Replication
from swarmnet.manager.raft.presumed_members import PresumedMembers
from swarmnet.manager.raft.reads import Reader, Reads
from swarmnet.manager.raft.results import EngineEvents, Report, Results
from swarmnet.manager.raft.status import Measures, RaftStatus, status_of
from swarmnet.manager.raft.storage.compaction import LOG_BYTES, Compaction, in_a_thread
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.storage.erasure import Erasure
from swarmnet.manager.raft.thread import Pacer, Paces, RaftThread, Unpaced, hand_to
from swarmnet.manager.raft.transport import codec

log = structlog.get_logger()

_TICK_S: Final = 0.05


class Engine:
    """Made on the event loop. `post` is for any thread, the rest for the engine's.

    A simulator brings what a real one has by itself: clock, chance, threads, event loop and pace.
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
        run_aside: Callable[[Callable[[], None]], None] = in_a_thread,
        run_on_loop: Callable[[Callable[[], None]], None] | None = None,
        pacer: Paces | None = None,
    ) -> None:
        self._me = me
        self._events = events
        self._to_loop = run_on_loop or partial(hand_to, asyncio.get_running_loop())
        self._clock = clock
        self._journal = storage.journal
        self._posted: deque[Callable[[], None]] = deque()
        self._pacer: Paces = pacer or Unpaced()
        self._stopping = False
        self._damage: Exception | None = None
        self._outbox = Outbox(events, self._sync)
        self._majority = Majority(tuning.spared_s)
        self._is_waiting = False
        self._passed_over = 0
        self._results = Results(self._to_loop, self._not_taken, clock)
        self._result = self._results.add
        self._replication = Replication()
        self._presumed_members = PresumedMembers()
        self._election = Election(tuning.election_min_s, tuning.election_max_s, uniform, self._clock())
        self._handed_over = False
        self.measures = Measures()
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
            run_aside=run_aside,
        )
        self._erasure = Erasure(storage.keys, self._journal, self._snapshots, clock)
        peers = [each for node_id, each in self._journal.members().items() if node_id != me.node_id]
        self._raft = Consensus(
            me.node_id, peers, host=self, journal=self._journal, snapshots=self._snapshots, tuning=tuning
        )
        self._guard = Guard(self._journal, self._raft)
        self._acceptance = Acceptance(self._raft, self._journal, self._handover, self._disk_space)
        self.candidacy = Candidacy(me, storage, self._election, self._raft, self.send, counts=self.measures)
        self._changes = Report(
            me, self._raft, self._journal, self._presumed_members, events=events, result=self._result
        )

    # Any thread

    def post(self, *acts: Callable[[], None]) -> None:
        """Have `acts` called on the engine's thread, in order.

        While a leader awaits an answer to new entries, they wait for it, too: what many ask for goes out
        together.
        """
        self._posted.extend(acts)
        if not self._is_waiting:
            self._pacer.wake()

    # The engine's thread

    def run_on(self, thread: RaftThread) -> None:
        """Take part from now on."""
        self._pacer = Pacer(thread, self._step_or_fail, self.candidacy.stood_still)
        if self.candidacy.is_alone():
            self._raft.campaign()
        self._pacer.nudge()

    def handle(self, act: Callable[[], None]) -> None:
        """Have `act` called in the next step. Called on the engine's own thread, unlike `post`."""
        self._posted.append(act)
        self._pacer.nudge()

    def take(self, node_id: str, term: int, message: Message) -> None:
        """A message of a peer that was in `term`, for the step that `act` makes."""
        self._posted.append(partial(self.received, node_id, term, message))

    def act(self) -> None:
        """Make a step, on the thread itself, if there is something new."""
        if self._posted:
            self._pacer.run()

    def finish(self) -> None:
        """Take part no more; what was written is on disk, or `failed_with` tells."""
        self._stopping = True
        self._pacer.stop()
        try:
            self._sync()
        except OSError as error:
            self._fail(error)

    # What the event loop posts

    def received(self, node_id: str, term: int, message: Message) -> None:
        """A message of a peer that was in `term`."""
        if self.candidacy.recalls(node_id, term, message, self._changes.members().values()):
            return
        is_member = node_id in self._raft.peers
        if not is_member and not self._presumed_members.may_say(node_id, message["type"], self._clock()):
            return
        if message["type"] == codec.PRE_VOTE_REQUEST:
            self.candidacy.introduce(node_id, self._changes.members().values())
        match message["type"]:
            case codec.PROBE:
                self.send(node_id, {**message, "type": codec.PROBE_REPLY})
            case codec.PROBE_REPLY:
                self._passed_over += not self._reads.replied(node_id, term, message["number"])
            case codec.STALE:
                self._raft.observe(term)
            case codec.INTRODUCTION:
                self._presumed_members.introduced(message["members"], self._clock())
            case "append_entries" | "request_vote" | codec.PRE_VOTE_REQUEST if term < self._raft.term:
                self.send(node_id, {"type": codec.STALE})
            case codec.PRE_VOTE_REQUEST:
                self.candidacy.asked(node_id, term, message, self._clock())
            case codec.PRE_VOTE:
                self._election.granted(node_id, message["asked_in_term"])
            case _:
                self._consider(node_id, term, message)

    def connected(self, node_id: str) -> None:
        self.candidacy.age_exchange.connected(node_id)
        self._raft.connected(node_id)
        self._majority.connected(node_id)
        if node_id == self._raft.leader_id:
            self._election.rest(self._clock())

    def disconnected(self, node_id: str, *, refused: bool) -> None:
        """A leader that refuses this manager is not lost: standing against it would undo our own removal."""
        self._raft.disconnected(node_id)
        self.candidacy.age_exchange.disconnected(node_id)
        self._majority.disconnected(node_id)
        self._snapshots.cancel(node_id)
        if node_id == self._raft.leader_id and not refused:
            rivals = self._raft.peers.keys() - {node_id}
            self._election.lost(self._clock(), sum(each < self._me.node_id for each in rivals))

    def propose(self, command: bytes, outcome: Callback) -> None:
        """Append a command. `outcome` is told on the loop, right after the command was applied there."""
        if (refusal := self._acceptance.of_command(len(command), self._clock())) is not None:
            self.measures.failed += 1
            self._result(partial(outcome, refusal))
        else:
            self._raft.submit(command, partial(self._decided, outcome, self._clock()))

    def change(self, change: Change, appended: Callback, committed: Callback) -> None:
        """Append a membership change: it counts from then on, and is final when it is committed."""
        refusal = self._acceptance.of_change(self._clock())
        if refusal is None:
            self._raft.change(change, lambda error: self._result(partial(committed, error)))
            self._raft.take_commands()
            here = change.member.node_id in self._raft.peers
            if here is change.remove:
                refusal = NotLeader("this manager has only just been elected", hint="Try again in a moment.")
        self._result(partial(appended, refusal))

    def read(self, reader: Reader) -> None:
        self._reads.ask(lambda ok: self._result(partial(reader, ok)))

    def transfer(self, node_id: str | None = None) -> None:
        """Hand over leadership, to `node_id` or whoever has most of the log, as soon as it has all of it."""
        if self._raft.leads:
            self._handover.begin(node_id, self._clock())

    def report_status(self, done: Callable[[RaftStatus], None]) -> None:
        self._result(partial(done, status_of(self._raft, self._journal, self._snapshots.newest)))

    def report_admission(self, node_id: str, done: Callable[[LogEnd], None]) -> None:
        self._result(partial(done, self._journal.admission_of(node_id)))

    def met(self, stranger: Member) -> None:
        if self.candidacy.may_be_outdated():
            self._presumed_members.introduced([stranger], self._clock())
            self.candidacy.met(stranger.node_id)

    def renew_data_key(self) -> None:
        self._erasure.begin(self._raft.applied_index)

    # What the library calls (library.Host)

    def apply(self, index: int, command: bytes) -> None:
        self._result(partial(self._events.apply, index, command))

    def send(self, node_id: str, message: Message) -> bool:
        if message["type"] == "apply_command":
            return False  # only leaders are given commands; one that just lost office must not pass them on
        if message["type"] == "request_vote":
            message = {**message, "handed_over": self._handed_over}
        elif message["type"] == "response_vote":
            self._election.rest(self._clock())
        elif message["type"] == "next_node_idx":
            message = {**message, "full": self._journal.full or self._snapshots.lacks_room()}
        elif message.get("entries"):
            if not self._disk_space.takes(node_id, message["entries"], self._clock()):
                message = {**message, "entries": []}
            elif self._majority.needs(node_id):
                self._majority.acknowledged(node_id, self._journal.last.index, self._clock())
            else:
                self._outbox.hold(node_id, self._guard.outgoing(message), self._raft.term)
                self._majority.spare(self._clock())
                return True
        self._outbox.add(node_id, self._guard.outgoing(message), self._raft.term)
        return True

    def broken(self, error: Exception) -> None:
        """The library swallows errors while it takes over a snapshot; this step must not promise anything."""
        self._damage = error

    # A step

    def _step_or_fail(self) -> float | None:
        """A step; returns in how many seconds there is something to do again, or None for never."""
        if self._stopping:
            return None
        try:
            self._step()
            self._wait_or_go_on()
            return self._pause_s()
        except Exception as error:
            self._fail(error)
            return None

    def _fail(self, error: Exception) -> None:
        log.exception("raft stopped")
        self._stopping = True
        self._results.end_with(partial(self._events.failed_with, error))

    def _wait_or_go_on(self) -> None:
        """Wait for an answer no longer than the spared followers do."""
        asks = self._raft.leads and self._raft.commit_index < self._journal.last.index
        self._is_waiting = asks and self._majority.spared_until < math.inf
        if self._posted and not self._is_waiting:  # posted when it still was
            self._pacer.nudge()

    def _pause_s(self) -> float:
        due_at = self._election.stand_at
        if self._raft.leads:
            due_at = min(self._replication.due_at, self._majority.spared_until)
        return min(_TICK_S, max(0.0, due_at - self._clock()))

    def _step(self) -> None:
        if not self._take_posted():
            return
        self._transmit()
        self.candidacy.go_on(self._clock())
        self._tick()
        self._handed_over = False
        if self._erasure.step(self._raft.applied_index) or self._journal.size_bytes > LOG_BYTES:
            self._raft.compact()
        self._hand_over()
        self._serve_reads()
        self._tell_the_spared()
        self._transmit()
        self._changes.tell(self._clock(), self.measures)
        self._results.flush()
        self._sync()
        self._journal.release()

    def _take_posted(self) -> bool:
        """Whether the step has to go on: there was something new, or nothing, and it is time."""
        taken, self._passed_over = len(self._posted), 0
        for _ in range(taken):
            self._posted.popleft()()
        return taken == 0 or self._passed_over < taken

    def _tick(self) -> None:
        raft_, journal = self._raft, self._journal
        raft_.take_commands()
        if not raft_.peers:
            self._sync()
        tells = raft_.leads and self._replication.is_due(journal, self._clock())
        if tells:
            self._majority.choose(raft_.peers, raft_.term, self._clock())
            raft_.append_soon()
        raft_.tick()
        if tells:
            self._replication.sent(journal, raft_)
        elif raft_.leads:
            self._replication.look(raft_, self._clock())

    def _tell_the_spared(self) -> None:
        """Others made the majority: these are told a little later, of several writes at once."""
        now = self._clock()
        if self._majority.spares_no_longer(now):
            for node_id in self._outbox.release():
                self._majority.acknowledged(node_id, self._journal.last.index, now)

    def _decided(self, outcome: Callback, proposed_at: float, error: SwarmnetError | None) -> None:
        if error is None:
            self.measures.commits.observe(self._clock() - proposed_at)
        else:
            self.measures.failed += 1
        self._result(partial(outcome, error))

    def _sync(self) -> None:
        began = self._clock() if self._journal.dirty else None
        self._journal.sync()
        if began is not None:
            self.measures.syncs.observe(self._clock() - began)

    def _hand_over(self) -> None:
        now = self._clock()
        if not self._raft.leads:
            self._handover.end()
        elif self._handover.is_due(now) and self._raft.transfer(self._handover.target):
            self._handover.asked(now)

    def _consider(self, node_id: str, term: int, message: Message) -> None:
        counted = False
        match message["type"]:
            case "request_vote" if not self.candidacy.may_vote_for(message, self._clock()):
                return
            case "append_entries":
                self._election.heard(self._clock())
            case "next_node_idx":
                self._disk_space.heard(node_id, self._clock(), full=message["full"])
                self._majority.answered(node_id, message["next_node_idx"], self._clock())
                counted = True
            case "timeout_now" if node_id == self._raft.leader_id:
                self._handed_over = True
                self.measures.elections += 1
        verdict = self._guard.incoming(node_id, term, message)
        if verdict.message is not None:
            self._raft.receive(node_id, verdict.message)
        if verdict.acknowledge is not None and self._raft.term == term:
            self.send(node_id, acknowledgement(verdict.acknowledge))
        if counted and not self._is_awaited():
            self._passed_over += 1

    def _is_awaited(self) -> bool:
        """Whether a follower's reply, now counted, lets something happen that cannot wait."""
        return self._raft.can_commit() or self._handover.goes_on(self._clock())

    def _installed(self, snapshot: raft.RaftSnapshot) -> None:
        self._guard.snapshot_installed(snapshot.last.index)
        self._result(partial(self._events.restore, snapshot.state))

    def _serve_reads(self) -> None:
        if self._reads.idle:
            return
        raft_ = self._raft
        if raft_.leads:
            knows = self._journal.term_at(raft_.commit_index) == raft_.term
            for number in self._reads.due(raft_.term, raft_.commit_index if knows else None, self._clock()):
                for node_id in raft_.peers:
                    self.send(node_id, {"type": codec.PROBE, "number": number})
        for reader in self._reads.refused(raft_.term if raft_.leads else None):
            reader(False)
        for reader in self._reads.answered(raft_.term, raft_.applied_index, raft_.peers.keys()):
            reader(True)

    def _transmit(self) -> None:
        """Send what is to be sent, if nothing that happened in this step forbids every promise."""
        if self._damage is not None:
            raise self._damage
        self._outbox.flush()

    def _not_taken(self, error: Exception) -> None:
        """On the loop: the state machine failed."""
        self._stopping = True
        self._events.failed_with(error)
