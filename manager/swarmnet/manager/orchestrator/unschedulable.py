"""The scheduler's cache of unschedulable tasks and their reasons.

Such a task can only become schedulable on a node that has changed, so only changed nodes are tested again. A
change may also outdate the reason, which describes all nodes. The reason is recomputed immediately if that is
cheap, and otherwise periodically.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import steady
from swarmnet.core.orchestrator.placement import needs_room
from swarmnet.manager.loops.loop import AGAIN, BATCH

_CHEAP_EVALUATIONS: Final = 1_000
"""The number of node evaluations up to which outdated reasons are recomputed immediately."""
_PAUSE_S: Final = 10.0
"""The minimum interval between recomputations otherwise. It grows with the number of tasks in the group."""


class TaskGroup(NamedTuple):
    """The key of a group of tasks that fit on exactly the same nodes.

    A task without a service, for one particular node, or that may use its predecessor's room is a group of
    its own.
    """

    service_id: str
    task_id: str
    spec_version: int
    node_id: str
    avoid: frozenset[str]
    """The ids of the nodes that the tasks' volumes rule out."""


def group_of(task: types.Task, avoid: frozenset[str] = frozenset()) -> TaskGroup:
    inherits_room = task.HasField("preparation") and needs_room(task.spec)
    return TaskGroup(
        task.service_id,
        "" if task.service_id and not (task.node_id or inherits_room) else task.meta.id,
        task.spec_version,
        task.node_id,
        avoid,
    )


class Nodes(Protocol):
    """The scheduler's checks of whether a task fits on a node, with their budget for one pass."""

    def fits(self, task: types.Task, node_id: str) -> bool: ...

    def explain(self, task: types.Task, avoid: frozenset[str]) -> str: ...

    @property
    def count(self) -> int: ...

    @property
    def out_of_budget(self) -> bool:
        """True once this scheduler pass has checked as many nodes as it may."""


@dataclass(slots=True)
class _Unplaced:
    """Equivalent tasks that fit on no node: a sample, their count, the reason and its monotonic time."""

    task: types.Task
    count: int
    reason: str
    at: float


class Unschedulable:
    """The task groups that fit on no node. Groups are rechecked in the order in which they were queued."""

    def __init__(self) -> None:
        self._unplaced: dict[str, dict[TaskGroup, _Unplaced]] = {}
        self._unchecked: dict[TaskGroup, set[str]] = {}
        """The ids of the nodes that changed since each group was last checked."""
        self._outdated: dict[TaskGroup, None] = {}

    def clear(self) -> None:
        for each in (self._unplaced, self._unchecked, self._outdated):
            each.clear()

    def reason(self, group: TaskGroup) -> str:
        """Return why the task group fits on no node, or "" if it is not known to be unschedulable."""
        found = self._unplaced.get(group.service_id, {}).get(group)
        return found.reason if found is not None else ""

    def is_up_to_date(self, group: TaskGroup) -> bool:
        """Report whether an unschedulable task group has been rechecked against all changed nodes."""
        return group not in self._unchecked

    def note(self, group: TaskGroup, task: types.Task, reason: str, now: float) -> None:
        self._unplaced.setdefault(group.service_id, {})[group] = _Unplaced(task, 1, reason, steady(now))

    def count(self, service_id: str, groups: dict[TaskGroup, int]) -> None:
        """Set the sizes of a service's unschedulable task groups, and forget those not in `groups`."""
        reasons = self._unplaced.pop(service_id, {})
        if left := {group: each for group, each in reasons.items() if group in groups}:
            self._unplaced[service_id] = left
        for group, each in left.items():
            each.count = groups[group]
        for group in reasons.keys() - left.keys():
            self._drop(group)

    def changed(self, node_ids: Collection[str]) -> None:
        """Queue the unschedulable task groups for a recheck against these changed nodes."""
        for group in (group for groups in self._unplaced.values() for group in groups) if node_ids else ():
            if not group.node_id or group.node_id in node_ids:
                self._unchecked.setdefault(group, set()).update(node_ids)

    def recheck(self, nodes: Nodes) -> Iterator[str]:
        """Recheck groups against changed nodes. Drop those that now fit, and yield their service ids."""
        while self._unchecked and not nodes.out_of_budget:
            group = next(iter(self._unchecked))
            node_ids = self._unchecked.pop(group)
            task = self._unplaced[group.service_id][group].task
            if any(nodes.fits(task, each) for each in node_ids - group.avoid):
                self._drop(group)
                del self._unplaced[group.service_id][group]
                yield group.service_id
            else:
                self._outdated[group] = None

    def refresh_reasons(self, nodes: Nodes, now: float) -> Iterator[str]:
        """Recompute the outdated reasons that are due, and yield the ids of services whose reason changed."""
        if not self._outdated:
            return
        cheap = len(self._outdated) * nodes.count <= _CHEAP_EVALUATIONS
        for group in list(self._outdated):
            if nodes.out_of_budget:
                return
            entry = self._unplaced[group.service_id][group]
            if steady(now) < entry.at + _pause_s(entry, cheap=cheap):
                continue
            del self._outdated[group]
            entry.at, before = steady(now), entry.reason
            entry.reason = nodes.explain(entry.task, group.avoid)
            if entry.reason != before:
                yield group.service_id

    def rest(self, now: float) -> float | None:
        """Return when to recheck unschedulable tasks: AGAIN for immediately, a time, or None for no need."""
        if self._unchecked:
            return AGAIN
        return now + _PAUSE_S if self._outdated else None

    def _drop(self, group: TaskGroup) -> None:
        self._unchecked.pop(group, None)
        self._outdated.pop(group, None)


def _pause_s(unplaced: _Unplaced, *, cheap: bool) -> float:
    return 0.0 if cheap and unplaced.count <= BATCH else _PAUSE_S * max(1.0, unplaced.count / BATCH)
