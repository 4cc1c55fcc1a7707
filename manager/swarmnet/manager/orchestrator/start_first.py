"""Tasks that a start-first update would start beside the ones before, and that find no room there.

The task before may have just what the new one lacks: a port of its node, a reservation, the last place below
a limit. Neither would ever go on, so the old one has to end first. Of a replicated service one does so at a
time: the room that it leaves is enough for the others to start first, one after the other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.manager.orchestrator.tasks import is_wanted


def starts_first(task: types.Task) -> bool:
    """Whether the task before may still run when this one is made."""
    return types.UPDATE_ORDER_START_FIRST in (task.spec.update.order, task.spec.rollback.order)


class Predecessors:
    """The tasks of one service that are on nodes, by their places."""

    def __init__(self, tasks: Sequence[types.Task]) -> None:
        self._in: defaultdict[int | str, list[types.Task]] = defaultdict(list)
        waited_for = {task.after for task in tasks}
        self._busy = False
        """Whether one of them is starting, or about to end."""
        for task in filter(is_on_node, tasks):
            here = self._in[_place(task)]
            self._busy |= bool(here) or not _runs(task) or task.meta.id in waited_for
            here.append(task)

    def giving_way(self, task: types.Task, would_fit: Callable[[types.Task], bool]) -> types.Task | None:
        """The one that has to end before `task`, which fits nowhere now. `would_fit` tells whether it would
        in the place of another one."""
        if task.slot and self._busy:
            return None
        here = filter(is_wanted, self._in.get(_place(task), ()))
        before = next(filter(would_fit, here), None)
        self._busy |= before is not None
        return before


def _runs(task: types.Task) -> bool:
    return is_wanted(task) and task.state == types.TASK_STATE_RUNNING


def _place(task: types.Task) -> int | str:
    """The slot of a replicated service's task, the node of a global one's."""
    return task.slot or task.node_id
