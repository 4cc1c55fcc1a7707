"""What the nodes have to do already, and how a service is spread over groups of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.placement import Load, Placement, host_ports, is_on_node
from swarmnet.core.text.timestamps import seconds

_SPREAD: Final = "spread="
_LABELS: Final = "node.labels."
_BADLY: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_REMEMBERED_S: Final = 300.0
"""A failure is held against its node for so long, as swarmkit does it: the cause may be mended since."""

T = TypeVar("T")


class _Made(dict[str, T]):
    """Values are made when they are asked for."""

    def __init__(self, make: Callable[[str], T]) -> None:
        super().__init__()
        self._make = make

    def __missing__(self, key: str) -> T:
        value = self[key] = self._make(key)
        return value


class Usage:
    """Tasks and what they reserved, by node id; tasks and those that failed, by service and node.

    Only what is looked at is counted: a pass looks at a few services of many.
    """

    def __init__(self, placement: Placement, now: float) -> None:
        def load(of: Callable[[Load], T], none: Callable[[], T]) -> Callable[[str], T]:
            return lambda node_id: of(found) if (found := placement.load_of(node_id)) is not None else none()

        def of_service(service_id: str) -> Counter[str]:
            return Counter(t.node_id for t in placement.tasks_of(service_id).values() if is_on_node(t))

        self.tasks = _Made(lambda node_id: len(placement.tasks_on(node_id)))
        self.nano_cpus = _Made(load(lambda each: each.nano_cpus, int))
        self.memory_bytes = _Made(load(lambda each: each.memory_bytes, int))
        self.host_ports = _Made(load(lambda each: set(each.host_ports), set[tuple[int, int]]))
        """Protocols and numbers of those that tasks publish on their node alone."""
        self.generic = _Made(
            lambda node_id: [
                each for task in placement.tasks_on(node_id).values() for each in task.generic_resources
            ]
        )
        """Generic resources that the node's tasks have."""
        self.of_service = _Made(of_service)
        self._placement, self._now = placement, now
        self._failures: dict[tuple[str, int], Counter[str]] = {}

    def failures(self, service_id: str, version: int) -> Counter[str]:
        """How many tasks of that version of the service's spec failed in the last minutes, by node."""
        if (failures := self._failures.get((service_id, version))) is None:
            tasks = self._placement.tasks_of(service_id).values()
            failures = Counter(t.node_id for t in tasks if t.spec_version == version and self._just_failed(t))
            self._failures[service_id, version] = failures
        return failures

    def _just_failed(self, task: types.Task) -> bool:
        """Whether the task failed in the last minutes. What seems to have happened long after now was before
        a clock was set back."""
        return task.state in _BADLY and abs(self._now - seconds(task.state_at)) < _REMEMBERED_S

    @contextmanager
    def without(self, task: types.Task) -> Iterator[None]:
        """Counts as if the task had left its node, until the block ends."""
        node_id, reserved, ports = task.node_id, task.spec.reservations, host_ports(task)
        before = self.generic[node_id]
        self.generic[node_id] = left = list(before)
        for each in task.generic_resources:
            left.remove(each)
        self.nano_cpus[node_id] -= reserved.nano_cpus
        self.memory_bytes[node_id] -= reserved.memory_bytes
        self.host_ports[node_id] -= ports
        self.of_service[task.service_id][node_id] -= 1
        try:
            yield
        finally:
            self.generic[node_id] = before
            self.nano_cpus[node_id] += reserved.nano_cpus
            self.memory_bytes[node_id] += reserved.memory_bytes
            self.host_ports[node_id] |= ports
            self.of_service[task.service_id][node_id] += 1

    def add(self, task: types.Task) -> None:
        """Called when the task was given a node."""
        self.tasks[task.node_id] += 1
        self.nano_cpus[task.node_id] += task.spec.reservations.nano_cpus
        self.memory_bytes[task.node_id] += task.spec.reservations.memory_bytes
        self.host_ports[task.node_id] |= host_ports(task)
        if task.generic_resources:
            self.generic[task.node_id].extend(task.generic_resources)
        self.of_service[task.service_id][task.node_id] += 1


def parse_preference(text: str) -> str:
    """The label that `spread=node.labels.NAME` names. InvalidArgument for anything else."""
    label = text.removeprefix(_SPREAD + _LABELS)
    if label == text or not label:
        raise InvalidArgument(
            f"invalid placement preference {text!r}",
            hint="Write it as spread=node.labels.NAME, for example spread=node.labels.zone.",
        )
    return label


class Spread:
    """How many tasks of a service are in each group of nodes, by its preferences: in the node's group by
    the first label, in its group's group by the second, and so on. Nodes without a label are a group,
    too."""

    def __init__(
        self, preferences: Sequence[str], tasks: Mapping[str, int], nodes: Iterable[types.Node]
    ) -> None:
        self._labels = [parse_preference(text) for text in preferences]
        self._in_group: Counter[tuple[str, ...]] = Counter()
        if self._labels:
            for node in nodes:
                self.add(node, tasks.get(node.meta.id, 0))

    def add(self, node: types.Node, tasks: int) -> None:
        for group in self._groups(node):
            self._in_group[group] += tasks

    def key(self, node: types.Node) -> tuple[int, ...]:
        """How many tasks are in the node's groups: the fewer, the better."""
        return tuple([self._in_group[group] for group in self._groups(node)]) if self._labels else ()

    def _groups(self, node: types.Node) -> list[tuple[str, ...]]:
        """The node's group by the first label, by the first two, and so on."""
        values = tuple([node.labels.get(label, "") for label in self._labels])
        return [values[: n + 1] for n in range(len(values))]
