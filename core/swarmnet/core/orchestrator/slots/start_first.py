"""Deadlock avoidance for start-first updates whose new task does not fit while the old one runs.

The old task may hold exactly what the new one needs: a host port, a reservation, or the last replica allowed
on a node. The old task must then stop first. A replicated service does this for one slot at a time, because
the freed capacity lets the remaining slots update start-first in turn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.tasks import is_wanted


def starts_first(task: types.Task) -> bool:
    """Report whether the task's update or rollback order is start-first."""
    return types.UPDATE_ORDER_START_FIRST in (task.spec.update.order, task.spec.rollback.order)


class Predecessors:
    """The assigned tasks of one service, by slot."""

    def __init__(self, tasks: Sequence[types.Task]) -> None:
        self._by_slot: defaultdict[int | str, list[types.Task]] = defaultdict(list)
        waited_for = {task.after for task in tasks}
        self._busy = False
        """True if one of the tasks is starting or about to stop."""
        for task in (each for each in tasks if is_on_node(each) and not each.unreachable):
            in_slot = self._by_slot[_slot_key(task)]
            self._busy |= bool(in_slot) or not _runs(task) or task.meta.id in waited_for
            in_slot.append(task)

    def find_blocker(self, task: types.Task, would_fit: Callable[[types.Task], bool]) -> types.Task | None:
        """Return the task in the same slot that must stop to make room for `task`, or None.

        `would_fit(old)` reports whether `task` would fit on the node of `old` once that has stopped.
        """
        if task.slot and self._busy:
            return None
        in_slot = filter(is_wanted, self._by_slot.get(_slot_key(task), ()))
        before = next(filter(would_fit, in_slot), None)
        self._busy |= before is not None
        return before


def _runs(task: types.Task) -> bool:
    return is_wanted(task) and task.state == types.TASK_STATE_RUNNING


def _slot_key(task: types.Task) -> int | str:
    """Return the task's slot number, or its node id for a global service."""
    return task.slot or task.node_id
