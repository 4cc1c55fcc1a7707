"""Deadlock avoidance for start-first updates whose new task does not fit while the old one runs.

The old task may hold exactly what the new one needs: a host port, a reservation, or the last replica allowed
on a node. The old task must then stop first. A replicated service does this for one slot at a time, because
the freed capacity lets the remaining slots update start-first in turn.
"""

from collections.abc import Callable

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.tasks import is_wanted


def starts_first(spec: types.ServiceSpec) -> bool:
    """Report whether the update or rollback order is start-first."""
    return types.UPDATE_ORDER_START_FIRST in (spec.update.order, spec.rollback.order)


class Predecessors:
    """Chooses the old tasks that make room, in slots to which the budget has already given their turn."""

    def __init__(self, placement: Placement, service_id: str, *, has_placed: bool) -> None:
        self._placement = placement
        tasks, waiting = placement.tasks_of(service_id), placement.unplaced_of(service_id).values()
        awaited = (tasks[each.after] for each in waiting if each.after in tasks)
        self._busy = (
            has_placed or placement.service_load(service_id).irregular > 0 or any(map(_holds_room, awaited))
        )
        """True if one of the tasks is starting or about to stop."""

    def find_blocker(self, task: types.Task, would_fit: Callable[[types.Task], bool]) -> types.Task | None:
        """Return the task in the same slot that must stop to make room for `task`, or None.

        `would_fit(old)` reports whether `task` would fit on the node of `old` once that has stopped.
        """
        if task.slot and self._busy:
            return None
        in_slot = (each for each in self._placement.in_slot(task) if is_wanted(each) and _holds_room(each))
        before = next(filter(would_fit, in_slot), None)
        self._busy |= before is not None
        return before


def _holds_room(task: types.Task) -> bool:
    return is_on_node(task) and not task.unreachable
