"""Hands the workers' sessions their assignments: only to whom a change may concern, a few at a time.

It goes in rounds. A node that had its turn waits for the next round when something else concerns it, and
between two rounds there is a rest: each assignment is work for its worker, too, and what came meanwhile goes
with it. But few tasks that come or go do not wait for a round in which all nodes hear of new peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Unavailable
from swarmnet.core.store.state import Event
from swarmnet.manager.dispatcher.assignment import KINDS, Assignments
from swarmnet.manager.dispatcher.session import WorkerSession, farewell
from swarmnet.manager.loops.slices import SLICE_S, in_slices
from swarmnet.manager.store import Store, Subscription

COALESCE_S: Final = 0.001
"""Changes that are so close together go as one. The start of every task waits for as long."""
_REST: Final = 2.0
_LONGEST_REST_S: Final = 0.1
"""After a round it rests for twice the time that the round took, as a control loop does, but no longer than
this."""
_NOTED_AT_ONCE: Final = 50
_PUSHED_AT_ONCE: Final = 8
"""Sessions that get something in one turn: to seal and send it takes longer than to put it together, and all
of them do that in the next turn."""
_PUSHED_PARTS: Final = 1000
"""Fewer sessions get something, if their assignments have so many tasks and networks together."""
_PREPARING_S: Final = 0.004
"""So long it works in one turn on the networks and tasks of one node, which may have hundreds."""
_FEW: Final = 64
"""So many changes at once are few: they do not wait for the next round."""


def _with_other_tasks(changes: Iterable[Event]) -> set[str]:
    """Ids of the nodes that something of their own happened to; to others it means peers that come or go."""
    objects = (each for event in changes for each in (event.old, event.new))
    return {each.node_id for each in objects if isinstance(each, types.Task | types.NetworkEndpoint)}


def _prepared(assignments: Assignments, node_id: str, now: Callable[[], float]) -> bool:
    ends_at = now() + _PREPARING_S
    return assignments.prepare(node_id, lambda: now() < ends_at)


class Pusher:
    """Runs on the leader. `sessions` are the open ones, by node id; `forget` is called with nodes that are no
    workers any more: what is known of them would be kept for as long as this manager leads."""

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
        """Nodes whose sessions are to be looked at in this round, in turn."""
        self._urgent: dict[str, None] = {}
        """Nodes that come before those, but for one in each turn: nobody waits for ever."""
        self._first: dict[str, None] = {}
        self._next: dict[str, None] = {}
        """Nodes of the next round; something of their own happened to those in `_first`."""
        self._worked_s = 0.0

    def push_to(self, node_id: str) -> None:
        """The node has a new session."""
        self._waiting[node_id] = None
        if self._changes is not None:
            self._changes.wake()

    async def run(self) -> None:
        with self._store.subscribe(*KINDS) as self._changes:
            assignments = self._everybody()
            while True:
                self._push_some(assignments)
                over = not self._waiting and not self._urgent
                if over:
                    await self._rest(self._changes)
                else:
                    await asyncio.sleep(0)
                    await self._store.turns.take()  # a large assignment takes as long as a pass
                assignments = await self._caught_up(assignments, self._changes)
                if over:
                    self._waiting |= self._first | self._next
                    self._first.clear()
                    self._next.clear()

    async def _rest(self, changes: Subscription) -> None:
        """Returns when the next round has something to do."""
        rest_s, self._worked_s = min(_REST * self._worked_s, _LONGEST_REST_S), 0.0
        if not self._first and not self._next:
            await changes.wait()
        await asyncio.sleep(max(COALESCE_S, rest_s))

    def _everybody(self) -> Assignments:
        self._waiting.update(dict.fromkeys(self._sessions))
        return Assignments(self._store.state, self._managers())

    async def _caught_up(self, assignments: Assignments, changes: Subscription) -> Assignments:
        """The assignments as they are at this very moment. Any number of changes may have come, and more come
        while it notes them."""
        while (new := changes.take()) != []:
            if new is None:
                assignments = self._everybody()
                continue
            async for first in in_slices(range(0, len(new), _NOTED_AT_ONCE)):
                self._note(assignments, new[first : first + _NOTED_AT_ONCE], few=len(new) <= _FEW)
        return assignments if assignments.managers == self._managers() else self._everybody()

    def _note(self, assignments: Assignments, changes: Sequence[Event], *, few: bool) -> None:
        concerned = assignments.note(changes)
        with_other_tasks = _with_other_tasks(changes)
        for node_id in self._sessions if concerned is None else concerned:
            if few and node_id in with_other_tasks:
                self._urgent[node_id] = None
            elif node_id not in self._waiting:
                (self._first if node_id in with_other_tasks else self._next)[node_id] = None

    def _push_some(self, assignments: Assignments) -> None:
        """Goes on with the next few nodes, at least one of them not urgent: nobody waits for ever. No other
        change comes in between."""
        now = asyncio.get_running_loop().time
        began, parts = now(), 0
        for waiting in self._urgent, self._waiting:
            for node_id in tuple(islice(waiting, _PUSHED_AT_ONCE)):
                if node_id in self._sessions and not _prepared(assignments, node_id, now):
                    break
                self._urgent.pop(node_id, None)
                self._waiting.pop(node_id, None)
                parts += self._push(node_id, assignments)
                if now() >= began + SLICE_S or parts >= _PUSHED_PARTS:
                    break
        self._worked_s += now() - began

    def _push(self, node_id: str, assignments: Assignments) -> int:
        """Give the node's session its assignment, or the reason why it has none any more. Returns how many
        tasks and networks it was given."""
        node = assignments.node(node_id)
        if node is None:
            self._forget(node_id)
        if (session := self._sessions.get(node_id)) is None:
            return 0
        if node is None:
            session.remove(farewell(self._store.state.get(types.Node, node_id)))
        elif node.fenced or node.state == types.NODE_STATE_DOWN:
            why = f"this node was marked down: {node.message}"
            session.close(Unavailable(why, hint="It registers again."))
        else:
            assignment = assignments.of(node)
            session.offer(assignment)
            return len(assignment.base.tasks) + len(assignment.networks)
        return 0
