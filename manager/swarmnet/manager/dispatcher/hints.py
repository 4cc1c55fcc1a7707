"""What workers say of running tasks for people to know: that one does not listen on a port that it publishes.

Kept by the leader alone, as long as the node's session lasts: a new leader hears it all again. Nothing of it
is committed, however often it changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.task_table import find_task
from swarmnet.core.store.state import State

_LONGEST: Final = 300


class Hints:
    """A node is heard on its own tasks only."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._hints: dict[str, dict[str, str]] = {}
        """Hints by node, then by task."""

    def clear(self) -> None:
        self._hints.clear()

    def forget(self, node_id: str) -> None:
        """Called when the node's session is over."""
        self._hints.pop(node_id, None)

    def hear(self, node_id: str, statuses: Iterable[dispatcher.TaskStatus]) -> None:
        known = self._hints.get(node_id, {})
        said = known | {each.task_id: each.hint[:_LONGEST] for each in statuses if each.hint or known}
        if said := {id_: hint for id_, hint in said.items() if hint and self._is_there(node_id, id_)}:
            self._hints[node_id] = said
        else:
            self._hints.pop(node_id, None)

    def of(self, task: types.Task) -> str:
        """What the task's node said of it; empty if there is nothing."""
        if task.state != types.TASK_STATE_RUNNING:
            return ""
        return self._hints.get(task.node_id, {}).get(task.meta.id, "")

    def _is_there(self, node_id: str, task_id: str) -> bool:
        task = find_task(self._state, task_id)
        return task is not None and task.node_id == node_id
