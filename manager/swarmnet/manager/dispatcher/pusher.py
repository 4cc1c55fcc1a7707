"""Sends assignments to the workers that a change affects, a few per event loop iteration.

It works in rounds with a pause between them, because each assignment is also work for its worker. A node that
changes again after its turn waits for the next round. A small change of a node's own tasks is urgent, and
overtakes a round that only updates peer lists.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unavailable
from swarmnet.core.orchestrator.preparation import requested_node
from swarmnet.core.orchestrator.slots.nodes import Presence, presence_of
from swarmnet.core.store.state import Event
from swarmnet.manager.dispatcher.assignment import KINDS, Assignments
from swarmnet.manager.dispatcher.session import WorkerSession, closing_message
from swarmnet.manager.slices import SLICE_S, in_slices
from swarmnet.manager.store import Store, Subscription

COALESCE_S: Final = 0.001
"""Changes within this time are sent together. It delays the start of every task by as much."""
_REST: Final = 2.0
_LONGEST_REST_S: Final = 0.1
"""After a round the pusher pauses for twice the round's duration, like a control loop, but at most this long.
"""
_CHANGES_PER_SLICE: Final = 50
_SESSIONS_PER_TURN: Final = 8
"""Sessions served per iteration. They all encrypt and send in the next one, which costs more than building.
"""
_PUSHED_PARTS: Final = 1000
"""An iteration ends early once its assignments have this many tasks and networks in total."""
_PREPARING_S: Final = 0.004
"""The time per iteration for preparing one node, which may have hundreds of networks and tasks."""
_MAX_URGENT_CHANGES: Final = 64
"""The largest batch of changes that is treated as urgent."""


def _nodes_with_own_changes(changes: Iterable[Event]) -> set[str]:
    """Return the ids of the nodes whose own tasks or endpoints changed."""
    objects = [each for event in changes for each in (event.old, event.new)]
    preparing = {requested_node(each) for each in objects if isinstance(each, types.Task)}
    return preparing | {
        each.node_id for each in objects if isinstance(each, types.Task | types.NetworkEndpoint)
    }


def _prepared(assignments: Assignments, node_id: str, now: Callable[[], float]) -> bool:
    ends_at = now() + _PREPARING_S
    return assignments.prepare(node_id, lambda: now() < ends_at)


class Pusher:
    """The leader's loop that offers each session its current assignment.

    `sessions` has the open sessions by node id. `forget` is called for each node that is no longer a worker,
    so that the dispatcher can drop its records.
    """

    name = "assignments"

    def __init__(
        self,
        store: Store,
        managers: Callable[[], Sequence[dispatcher.ManagerAddress]],
        sessions: Mapping[str, WorkerSession],
        forget: Callable[[str], None],
    ) -> None:
        self._store = store
        self._managers = managers
        self._sessions = sessions
        self._forget = forget
        self._changes: Subscription | None = None
        self._waiting: dict[str, None] = {}
        """Nodes to serve in this round, in order."""
        self._urgent: dict[str, None] = {}
        """Nodes to serve before those. Each iteration still serves at least one waiting node, so none
        starves.
        """
        self._first: dict[str, None] = {}
        self._next: dict[str, None] = {}
        """Nodes for the next round. Those in `_first` had a change of their own tasks."""
        self._worked_s = 0.0
        self._awaited: dict[str, asyncio.Event] = {}

    def push_to(self, node_id: str) -> None:
        """Queue an assignment for a node that has opened a new session."""
        self._waiting[node_id] = None
        if self._changes is not None:
            self._changes.wake()

    async def flush(self, node_id: str) -> None:
        """Wait until the node's session has queued an assignment with all changes committed so far."""
        self.push_to(node_id)
        await self._awaited.setdefault(node_id, asyncio.Event()).wait()

    async def run(self) -> None:
        with self._store.subscribe(*KINDS) as self._changes:
            assignments = self._rebuild_all()
            while True:
                self._push_some(assignments)
                round_ended = not self._waiting and not self._urgent
                if round_ended:
                    await self._rest(self._changes)
                else:
                    await asyncio.sleep(0)
                    await self._store.turns.take()  # a large assignment takes as long as a pass
                assignments = await self._caught_up(assignments, self._changes)
                if round_ended:
                    self._waiting |= self._first | self._next
                    self._first.clear()
                    self._next.clear()

    async def _rest(self, changes: Subscription) -> None:
        """Pause after a round of sending assignments, and wait until a worker needs a new one."""
        rest_s, self._worked_s = min(_REST * self._worked_s, _LONGEST_REST_S), 0.0
        if not self._first and not self._next:
            await changes.wait()
        await asyncio.sleep(max(COALESCE_S, rest_s))

    def _rebuild_all(self) -> Assignments:
        self._waiting.update(dict.fromkeys(self._sessions))
        return Assignments(self._store.state, self._managers())

    async def _caught_up(self, assignments: Assignments, changes: Subscription) -> Assignments:
        """Apply all pending store changes to `assignments`, including new arrivals, and return the result."""
        while (new := changes.take()) != []:
            if new is None:
                assignments = self._rebuild_all()
                continue
            async for first in in_slices(range(0, len(new), _CHANGES_PER_SLICE)):
                self._note(
                    assignments,
                    new[first : first + _CHANGES_PER_SLICE],
                    is_urgent=len(new) <= _MAX_URGENT_CHANGES,
                )
        return assignments if assignments.managers == self._managers() else self._rebuild_all()

    def _note(self, assignments: Assignments, changes: Sequence[Event], *, is_urgent: bool) -> None:
        concerned = assignments.note(changes)
        own_changes = _nodes_with_own_changes(changes)
        for node_id in self._sessions if concerned is None else concerned:
            if is_urgent and node_id in own_changes:
                self._urgent[node_id] = None
            elif node_id not in self._waiting:
                (self._first if node_id in own_changes else self._next)[node_id] = None

    def _push_some(self, assignments: Assignments) -> None:
        """Send assignments to the next few workers, at least one of them not urgent, without yielding."""
        now = asyncio.get_running_loop().time
        began, parts = now(), 0
        for waiting in self._urgent, self._waiting:
            for node_id in tuple(islice(waiting, _SESSIONS_PER_TURN)):
                if node_id in self._sessions and not _prepared(assignments, node_id, now):
                    break
                self._urgent.pop(node_id, None)
                self._waiting.pop(node_id, None)
                parts += self._push(node_id, assignments)
                if (awaited := self._awaited.pop(node_id, None)) is not None:
                    awaited.set()
                if now() >= began + SLICE_S or parts >= _PUSHED_PARTS:
                    break
        self._worked_s += now() - began

    def _push(self, node_id: str, assignments: Assignments) -> int:
        """Queue the node's assignment on its session, or close the session if the node is removed or down.

        Return the number of tasks and networks in the assignment, as a measure of the work done.
        """
        node = assignments.node(node_id)
        if node is None:
            self._forget(node_id)
        if (session := self._sessions.get(node_id)) is None:
            return 0
        if node is None:
            session.remove(closing_message(self._store.state.get(types.Node, node_id)))
        elif node.state == types.NODE_STATE_DOWN or presence_of(node) is Presence.EXCUSED:
            why = f"this node was marked down: {node.message}"
            session.close(Unavailable(why, hint="The worker registers again automatically."))
        else:
            assignment = assignments.of(node)
            session.offer(assignment)
            return len(assignment.base.tasks) + len(assignment.networks)
        return 0
