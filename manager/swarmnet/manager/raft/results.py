"""What Raft's thread hands to the event loop: commands, snapshots, and who leads and who the members are."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

import structlog

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.loops.slices import SLICE_S
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.presumed_members import PresumedMembers
from swarmnet.manager.raft.status import Measures
from swarmnet.manager.raft.storage.compaction import Encode
from swarmnet.manager.raft.storage.journal import Journal

log = structlog.get_logger()

Act = Callable[[], None]


class StateMachine(Protocol):
    """What is replicated. All is called on the event loop; what `freeze` returns, on another thread."""

    def apply(self, index: int, command: bytes) -> object:
        """Deterministic. If it raises, the command counts as applied and changed nothing."""

    def freeze(self) -> Callable[[], bytes]: ...
    def restore(self, snapshot: bytes) -> None: ...


class EngineEvents(Protocol):
    """What the engine calls. All but `transmit` is called on the event loop, in the order in which it
    happened."""

    def transmit(self, messages: list[tuple[str, raft.RaftMessage]]) -> None:
        """On the engine's thread: send these, in order, now."""

    def apply(self, index: int, command: bytes) -> None: ...
    def restore(self, state: bytes) -> None: ...
    def freeze(self, done: Callable[[Encode], None]) -> None: ...
    def elected(self, leads: bool) -> None:
        """True once this manager leads and has applied all that was committed before; False after."""

    def view(
        self, leader_id: str | None, members: Mapping[str, Member], presumed_members: Mapping[str, Member]
    ) -> None:
        """Who leads; who the members are; who else is to be spoken with (presumed_members.py)."""

    def failed_with(self, error: Exception) -> None:
        """The engine stopped: nothing more will come, nothing more may be promised."""


class Results:
    """What happened in a step, to be done on the loop in that order. `hand_over` has a call made there.

    Of much that was committed at once a part is done in each turn of the loop: others have theirs in between.
    """

    def __init__(
        self,
        hand_over: Callable[[Act], None],
        failed: Callable[[Exception], None],
        clock: Callable[[], float],
    ) -> None:
        self._hand_over = hand_over
        self._failed = failed
        self._clock = clock
        self._acts: list[Act] = []
        self._due: deque[Act] = deque()
        """On the loop: what is still to be done there."""
        self._broken = False

    def add(self, act: Act) -> None:
        self._acts.append(act)

    def flush(self) -> None:
        if self._acts:
            acts, self._acts = self._acts, []
            self._hand_over(partial(self._deliver, acts))

    def end_with(self, act: Act) -> None:
        """Do that after all that was handed over; nothing of the step that is not."""
        self._acts = [act]
        self.flush()

    def _deliver(self, acts: list[Act]) -> None:
        """On the loop. Once one cannot be taken there, none after it may be: the order is the meaning."""
        if self._broken:
            return
        goes_on = bool(self._due)
        self._due.extend(acts)
        if not goes_on:
            self._go_on()

    def _go_on(self) -> None:
        end = self._clock() + SLICE_S
        try:
            while self._due:
                self._due.popleft()()
                if self._clock() >= end:
                    break
        except Exception as error:
            log.exception("what Raft agreed on could not be taken over")
            self._broken = True
            self._due.clear()
            self._failed(error)
        if self._due:
            self._hand_over(self._go_on)


class Report:
    """On the engine's thread; `result` takes what is to be done on the loop."""

    def __init__(
        self,
        me: Member,
        raft: Consensus,
        journal: Journal,
        presumed_members: PresumedMembers,
        *,
        events: EngineEvents,
        result: Callable[[Act], None],
    ) -> None:
        self._me = me
        self._raft = raft
        self._journal = journal
        self._presumed_members = presumed_members
        self._events = events
        self._result = result
        self._elected_term: int | None = None
        self._viewed: tuple[str | None, Mapping[str, Member], Mapping[str, Member]] = (None, {}, {})
        self._others: Mapping[str, Member] = {}
        self._all: Mapping[str, Member] = {me.node_id: me}

    def members(self) -> Mapping[str, Member]:
        """All members, this one among them: the same object until they change."""
        if (peers := self._raft.peers) is not self._others:
            self._others, self._all = peers, {self._me.node_id: self._me, **peers}
        return self._all

    def tell(self, now: float, measures: Measures) -> None:
        """What changed since the last time, in the order in which it happened."""
        leads = self._raft.leads
        if self._elected_term is not None and not (leads and self._elected_term == self._raft.term):
            self._elected_term = None
            self._result(partial(self._events.elected, False))
        if leads and self._elected_term is None and self._caught_up():
            self._elected_term = self._raft.term
            self._result(partial(self._events.elected, True))
        members = self.members()
        view = (self._raft.leader_id, members, self._presumed_members.beside(members, now))
        if view != self._viewed:
            measures.leader_changes += view[0] not in {None, self._viewed[0]}
            self._viewed = view
            self._result(partial(self._events.view, *view))

    def _caught_up(self) -> bool:
        committed = self._raft.commit_index
        return self._journal.term_at(committed) == self._raft.term and self._raft.applied_index >= committed
