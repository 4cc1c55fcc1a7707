"""The scheduler's view of node usage, and of how a service is spread over groups of nodes."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, TypeVar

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


class _Promise(NamedTuple):
    """The room that a node keeps for a successor, and its predecessor if that is on another node."""

    room: types.Task
    departing: types.Task | None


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
        self._absent: set[str] = set()
        """The ids of the tasks that `without` leaves out now."""
        self._promises: dict[str, _Promise] = {}
        self._uncounted: set[str] = set()
        """The ids of the promises that only add to the room of a predecessor on the same node."""
        self.departing: dict[str, Counter[str]] = defaultdict(Counter)
        """The number of tasks whose successors are promised another node, by service id and node id."""
        self.all_departing = Counter[str]()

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
        """Leave these tasks out of the usage for the duration of the context, which may be nested."""
        present = [task for task in tasks if task.meta.id not in self._absent]
        for task in present:
            self._absent.add(task.meta.id)
            self.remove(task)
        try:
            yield
        finally:
            for task in present:
                self._absent.remove(task.meta.id)
                self.add(task)

    def promise(self, task: types.Task, node_id: str, predecessor: types.Task | None) -> None:
        """Keep room on a node for an unassigned task. `predecessor` is given if it still has its own room."""
        stays = predecessor is not None and predecessor.node_id == node_id
        promise = _Promise(
            _room_beyond(task, node_id, predecessor if stays else None), None if stays else predecessor
        )
        self._promises[task.meta.id] = promise
        if stays:
            self._uncounted.add(promise.room.meta.id)
        self.add(promise.room)
        self._count_departure(promise, 1)

    def withdraw(self, task: types.Task) -> None:
        """Free the room that was promised to a task, if any."""
        if (promise := self._promises.pop(task.meta.id, None)) is not None:
            self.remove(promise.room)
            self._uncounted.discard(promise.room.meta.id)
            self._count_departure(promise, -1)

    def promised_to(self, task: types.Task) -> list[types.Task]:
        """Return the room that was promised to a task, if any, in the form that `without` takes."""
        return [self._promises[task.meta.id].room] if task.meta.id in self._promises else []

    def _count_departure(self, promise: _Promise, step: int) -> None:
        if (old := promise.departing) is not None:
            self.departing[old.service_id][old.node_id] += step
            self.all_departing[old.node_id] += step

    def _count(self, task: types.Task, step: int) -> None:
        if task.meta.id not in self._uncounted:
            self.tasks[task.node_id] += step
            self.of_service[task.service_id][task.node_id] += step

    def remove(self, task: types.Task) -> None:
        self._count(task, -1)
        self.nano_cpus[task.node_id] -= task.spec.reservations.nano_cpus
        self.memory_bytes[task.node_id] -= task.spec.reservations.memory_bytes
        self.host_ports[task.node_id] -= Counter(host_ports(task))
        for each in task.generic_resources:
            self.generic[task.node_id].remove(each)

    def add(self, task: types.Task) -> None:
        """Count a newly assigned task, with its reservations and host ports, against its node."""
        self._count(task, 1)
        self.nano_cpus[task.node_id] += task.spec.reservations.nano_cpus
        self.memory_bytes[task.node_id] += task.spec.reservations.memory_bytes
        self.host_ports[task.node_id].update(host_ports(task))
        if task.generic_resources:
            self.generic[task.node_id].extend(task.generic_resources)


def _room_beyond(task: types.Task, node_id: str, predecessor: types.Task | None) -> types.Task:
    """Return a task that reserves on a node what `task` needs there, less what its predecessor hands on."""
    old = predecessor or types.Task()
    needed, held, held_ports = task.spec.reservations, old.spec.reservations, host_ports(old)
    room = types.Task(meta=types.Meta(id=f"for {task.meta.id}"), service_id=task.service_id, node_id=node_id)
    room.spec.reservations.nano_cpus = max(needed.nano_cpus - held.nano_cpus, 0)
    room.spec.reservations.memory_bytes = max(needed.memory_bytes - held.memory_bytes, 0)
    room.spec.endpoint.ports.extend(
        port for port in task.spec.endpoint.ports if (port.protocol, port.published) not in held_ports
    )
    for kind, count in sorted((Counter(needed.generic) - Counter(held.generic)).items()):
        room.generic_resources.add(kind=kind, count=count)
    return room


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
