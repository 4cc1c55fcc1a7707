"""The scheduler's view of node usage, and of how a service is spread over groups of nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import node_value, parse_preference
from swarmnet.core.orchestrator.placement import Load, Placement, host_ports, is_on_node
from swarmnet.core.text.timestamps import seconds

_FAILED_STATES: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_FAILURE_WINDOW_S: Final = 300.0
"""How long a task failure counts against its node, as in swarmkit. The cause may have been fixed since."""
_REPORT_S: Final = 3.0
"""The time after a task's end in which a change of its node is only the report of the same fault."""

T = TypeVar("T")


class _LazyDict(dict[str, T]):
    """A dictionary that computes a missing value from its key on first access."""

    def __init__(self, make: Callable[[str], T]) -> None:
        super().__init__()
        self._make = make

    def __missing__(self, key: str) -> T:
        value = self[key] = self._make(key)
        return value


class Usage:
    """The scheduler's counts: tasks and reservations by node, and tasks and failures by service and node.

    Values are computed on demand, because a pass examines only a few of many services.
    """

    def __init__(self, placement: Placement, now: float) -> None:
        def load(of: Callable[[Load], T], none: Callable[[], T]) -> Callable[[str], T]:
            return lambda node_id: of(found) if (found := placement.load_of(node_id)) is not None else none()

        def of_service(service_id: str) -> Counter[str]:
            return Counter(placement.service_load(service_id).by_node)

        self.tasks = _LazyDict(lambda node_id: len(placement.tasks_on(node_id)))
        self.nano_cpus = _LazyDict(load(lambda each: each.nano_cpus, int))
        self.memory_bytes = _LazyDict(load(lambda each: each.memory_bytes, int))
        self.host_ports = _LazyDict(load(lambda each: Counter(each.host_ports), Counter[tuple[int, int]]))
        """The (protocol, port) pairs published in host mode on each node."""
        self.generic = _LazyDict(
            lambda node_id: [
                each for task in placement.tasks_on(node_id).values() for each in task.generic_resources
            ]
        )
        """The generic resources assigned to each node's tasks."""
        self.of_service = _LazyDict(of_service)
        self._placement, self._now = placement, now
        self._failures: dict[tuple[str, int], Counter[str]] = {}

    def failures(self, service_id: str, version: int) -> Counter[str]:
        """Count the recent failures of one spec version of a service, by node id."""
        if (failures := self._failures.get((service_id, version))) is None:
            tasks = self._placement.service_load(service_id).setbacks.values()
            failures = Counter(
                t.node_id
                for t in tasks
                if t.spec_version == version
                and t.state in _FAILED_STATES
                and not t.host_fault
                and self._is_recent(t)
            )
            self._failures[service_id, version] = failures
        return failures

    def recently_faulty(self, service_id: str, nodes: Sequence[types.Node]) -> set[str]:
        """Return the nodes that could not start or kill a task of the service, as on a dead mount.

        A node that has changed since is tried again, because the change may be the end of its condition.
        """
        tasks = [
            t
            for t in self._placement.service_load(service_id).setbacks.values()
            if t.host_fault or t.unkillable
        ]
        changed_at = {each.meta.id: seconds(each.meta.updated_at) for each in nodes} if tasks else {}
        return {
            t.node_id
            for t in tasks
            if is_on_node(t)
            or (self._is_recent(t) and changed_at.get(t.node_id, 0) <= seconds(t.state_at) + _REPORT_S)
        }

    def recently_fenced(self, service_id: str) -> set[str]:
        """Return the nodes that the service just left for lack of a key. Rotations no longer list them."""
        tasks = self._placement.service_load(service_id).setbacks.values()
        return {t.node_id for t in tasks if t.eviction == types.EVICTION_FENCED and self._is_recent(t)}

    def _is_recent(self, task: types.Task) -> bool:
        """Report whether the task's state is recent. A time far in the future predates a clock correction."""
        return abs(self._now - seconds(task.state_at)) < _FAILURE_WINDOW_S

    @contextmanager
    def without(self, tasks: Sequence[types.Task]) -> Iterator[None]:
        """Leave these tasks out of the usage for the duration of the context."""
        for task in tasks:
            self.remove(task)
        try:
            yield
        finally:
            for task in tasks:
                self.add(task)

    def remove(self, task: types.Task) -> None:
        self.tasks[task.node_id] -= 1
        self.nano_cpus[task.node_id] -= task.spec.reservations.nano_cpus
        self.memory_bytes[task.node_id] -= task.spec.reservations.memory_bytes
        self.host_ports[task.node_id] -= Counter(host_ports(task))
        for each in task.generic_resources:
            self.generic[task.node_id].remove(each)
        self.of_service[task.service_id][task.node_id] -= 1

    def add(self, task: types.Task) -> None:
        """Count a newly assigned task, with its reservations and host ports, against its node."""
        self.tasks[task.node_id] += 1
        self.nano_cpus[task.node_id] += task.spec.reservations.nano_cpus
        self.memory_bytes[task.node_id] += task.spec.reservations.memory_bytes
        self.host_ports[task.node_id].update(host_ports(task))
        if task.generic_resources:
            self.generic[task.node_id].extend(task.generic_resources)
        self.of_service[task.service_id][task.node_id] += 1


class Spread:
    """A service's task counts in the node groups that its placement preferences define.

    Nodes are grouped by the first key, each group is divided by the second key, and so on. Nodes without
    a value form a group too.
    """

    def __init__(
        self, preferences: Sequence[str], tasks: Mapping[str, int], nodes: Iterable[types.Node]
    ) -> None:
        self._keys = [parse_preference(text) for text in preferences]
        self._in_group: Counter[tuple[str, ...]] = Counter()
        if self._keys:
            for node in nodes:
                self.add(node, tasks.get(node.meta.id, 0))

    def add(self, node: types.Node, tasks: int) -> None:
        for group in self._groups(node):
            self._in_group[group] += tasks

    def key(self, node: types.Node) -> tuple[int, ...]:
        """Return the task counts of the node's groups, outermost first, as a sort key. Lower is better."""
        return tuple([self._in_group[group] for group in self._groups(node)]) if self._keys else ()

    def _groups(self, node: types.Node) -> list[tuple[str, ...]]:
        """Return the keys of the node's groups: by the first key, by the first two, and so on."""
        values = tuple([node_value(node, key) for key in self._keys])
        return [values[: n + 1] for n in range(len(values))]
