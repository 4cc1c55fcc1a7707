"""Delivery of committed commands, snapshots, and leadership and membership changes to the event loop."""

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.presumed_members import PresumedMembers
from swarmnet.manager.raft.status import RaftMetrics
from swarmnet.manager.raft.storage.compaction import Encode
from swarmnet.manager.raft.storage.journal import Journal

log = structlog.get_logger()

Action = Callable[[], None]
SLICE_S: Final = 0.006
"""The longest run of callbacks. The clients answered in one slice send their next writes together, so a
shorter one splits them into small batches, each with its own round of messages and syncs.
"""


class StateMachine(Protocol):
    """The replicated state. Methods run on the event loop; the encoder from `freeze` runs on a thread."""

    def apply(self, index: int, command: bytes) -> object:
        """Apply a command deterministically. If this raises, the command counts as applied without effect."""

    def freeze(self) -> Callable[[], bytes]: ...
    def restore(self, snapshot: bytes) -> None: ...


class EngineEvents(Protocol):
    """The Raft engine's callbacks. All except `transmit` run in order on the manager's main event loop."""

    def transmit(self, messages: list[tuple[str, raft.RaftMessage]]) -> None:
        """Send the messages now, in order. Runs on the Raft thread."""

    def apply(self, index: int, command: bytes) -> None: ...
    def restore(self, state: bytes) -> None: ...
    def freeze(self, done: Callable[[Encode], None]) -> None: ...
    def elected(self, leads: bool) -> None:
        """Handle gaining leadership, once earlier entries are applied (True), or losing it (False)."""

    def view(
        self, leader_id: str | None, members: Mapping[str, Member], presumed_members: Mapping[str, Member]
    ) -> None:
        """Handle a change of the Raft leader or members. `presumed_members` are listed only by peers."""

    def on_failure(self, error: Exception) -> None:
        """Handle a fatal error in the Raft engine. No further callbacks follow."""


class Results:
    """Collects the callbacks of one Raft step and runs them in order on the main event loop.

    `hand_over` schedules them there. A large batch is spread over several loop iterations, so that other
    tasks are not starved.
    """

    def __init__(
        self,
        hand_over: Callable[[Action], None],
        failed: Callable[[Exception], None],
        clock: Callable[[], float],
    ) -> None:
        self._hand_over = hand_over
        self._failed = failed
        self._clock = clock
        self._actions: list[Action] = []
        self._due: deque[Action] = deque()
        """The callbacks still to run. Event loop only."""
        self._broken = False

    def add(self, action: Action) -> None:
        self._actions.append(action)

    def flush(self) -> None:
        if self._actions:
            actions, self._actions = self._actions, []
            self._hand_over(partial(self._deliver, actions))

    def end_with(self, action: Action) -> None:
        """Discard the current Raft step's callbacks, and run `action` after those of earlier steps."""
        self._actions = [action]
        self.flush()

    def _deliver(self, actions: list[Action]) -> None:
        """Run callbacks on the event loop. Once one has failed, skip all later ones, since order matters."""
        if self._broken:
            return
        is_scheduled = bool(self._due)
        self._due.extend(actions)
        if not is_scheduled:
            self._run_slice()

    def _run_slice(self) -> None:
        end = self._clock() + SLICE_S
        try:
            while self._due:
                self._due.popleft()()
                if self._clock() >= end:
                    break
        except Exception as error:
            log.exception("cannot apply committed Raft state")
            self._broken = True
            self._due.clear()
            self._failed(error)
        if self._due:
            self._hand_over(self._run_slice)


class ChangeNotifier:
    """Detects leadership and membership changes and queues their callbacks for the event loop."""

    def __init__(
        self,
        me: Member,
        raft: Consensus,
        journal: Journal,
        presumed_members: PresumedMembers,
        *,
        events: EngineEvents,
        result: Callable[[Action], None],
    ) -> None:
        self._me = me
        self._raft = raft
        self._journal = journal
        self._presumed_members = presumed_members
        self._events = events
        self._result = result
        self._elected_term: int | None = None
        self._last_view: tuple[str | None, Mapping[str, Member], Mapping[str, Member]] = (None, {}, {})
        self._others: Mapping[str, Member] = {}
        self._all: Mapping[str, Member] = {me.node_id: me}

    def members(self) -> Mapping[str, Member]:
        """Return all members, including this one. The same object is returned until they change."""
        if (peers := self._raft.peers) is not self._others:
            self._others, self._all = peers, {self._me.node_id: self._me, **peers}
        return self._all

    def notify(self, now: float, metrics: RaftMetrics) -> None:
        """Queue callbacks for the leadership and membership changes since the last call."""
        leads = self._raft.leads
        if self._elected_term is not None and not (leads and self._elected_term == self._raft.term):
            self._elected_term = None
            self._result(partial(self._events.elected, False))
        if leads and self._elected_term is None and self._caught_up():
            self._elected_term = self._raft.term
            self._result(partial(self._events.elected, True))
        members = self.members()
        view = (self._raft.leader_id, members, self._presumed_members.excluding(members, now))
        if view != self._last_view:
            metrics.leader_changes += view[0] not in {None, self._last_view[0]}
            self._last_view = view
            self._result(partial(self._events.view, *view))

    def _caught_up(self) -> bool:
        committed = self._raft.commit_index
        return self._journal.term_at(committed) == self._raft.term and self._raft.applied_index >= committed
