"""The task index: tasks by node and by service, the load of each node, and the tasks without a node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from itertools import chain

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.attached import task_view


def is_on_node(task: types.Task) -> bool:
    """Whether a node has the task: from assignment until it has really ended, also while it is being
    stopped."""
    return bool(task.node_id) and types.TASK_STATE_ASSIGNED <= task.state <= types.TASK_STATE_RUNNING


def host_ports(task: types.Task) -> set[tuple[int, int]]:
    """The protocols and numbers of the ports that the task publishes on its node alone."""
    ports = task.spec.endpoint.ports
    return {(port.protocol, port.published) for port in ports if port.mode == types.PUBLISH_MODE_HOST}


class Load:
    """What the tasks of a node reserved there, and how many of them publish each host port."""

    def __init__(self) -> None:
        self.nano_cpus = 0
        self.memory_bytes = 0
        self.host_ports: dict[tuple[int, int], int] = {}

    def count(self, task: types.Task, step: int) -> None:
        """One more task is there (`step` 1), or one fewer (-1)."""
        spec = task.spec
        if spec.HasField("reservations"):
            self.nano_cpus += step * spec.reservations.nano_cpus
            self.memory_bytes += step * spec.reservations.memory_bytes
        for port in host_ports(task) if spec.HasField("endpoint") else ():
            self.host_ports[port] = self.host_ports.get(port, 0) + step
            if not self.host_ports[port]:
                del self.host_ports[port]


class Placement:
    """Tasks by node and by service, updated while a command is applied."""

    def __init__(self) -> None:
        self._tasks: dict[str, dict[str, types.Task]] = defaultdict(dict)
        self._loads: dict[str, Load] = defaultdict(Load)
        self._ended: dict[str, dict[str, None]] = defaultdict(dict)
        self._services: dict[str, dict[str, types.Task]] = defaultdict(dict)
        self._editions: dict[str, object] = {}
        self._unplaced: dict[str, dict[str, types.Task]] = {}

    def replace(self, old: types.Task | None, new: types.Task | None) -> None:
        """Updates the placement after a task was created, changed or removed."""
        self._replace_of_service(old, new)
        stays = old is not None and new is not None and is_on_node(old) and old.node_id == new.node_id
        if stays and new is not None and old is not None and is_on_node(new) and old.spec == new.spec:
            self._tasks[new.node_id][new.meta.id] = new  # it only moves on in its life
            return
        if old is not None and is_on_node(old):
            del self._tasks[old.node_id][old.meta.id]
            self._loads[old.node_id].count(old, -1)
        elif old is not None and old.node_id:
            self._ended[old.node_id].pop(old.meta.id, None)
        if new is not None and is_on_node(new):
            self._tasks[new.node_id][new.meta.id] = new
            self._loads[new.node_id].count(new, 1)
        elif new is not None and new.node_id and new.state > types.TASK_STATE_RUNNING:
            self._ended[new.node_id][new.meta.id] = None

    def replace_attachment(
        self, old: types.NetworkEndpoint | None, new: types.NetworkEndpoint | None
    ) -> None:
        """Apply a change of a stored endpoint. An attachment's endpoint is indexed as its task view."""
        self.replace(None if old is None else self.tasks_of("").get(old.meta.id), task_view(new))

    def _replace_of_service(self, old: types.Task | None, new: types.Task | None) -> None:
        if new is not None:
            service_id = new.service_id
            self._services[service_id][new.meta.id] = new
            self._editions[service_id] = object()
            if new.state < types.TASK_STATE_ASSIGNED:
                self._unplaced.setdefault(service_id, {})[new.meta.id] = new
                return
        elif old is not None:
            del self._services[old.service_id][old.meta.id]
            self._editions[old.service_id] = object()
            if not self._services[old.service_id]:
                del self._services[old.service_id], self._editions[old.service_id]
        if old is not None and old.state < types.TASK_STATE_ASSIGNED:
            waiting = self._unplaced[old.service_id]
            del waiting[old.meta.id]
            if not waiting:
                del self._unplaced[old.service_id]

    def unplaced(self) -> Iterable[types.Task]:
        """The tasks that have no node yet, service by service, the oldest of each service first."""
        return chain.from_iterable(tasks.values() for tasks in self._unplaced.values())

    def unplaced_of(self, service_id: str) -> Mapping[str, types.Task]:
        """The tasks of the service that have no node yet, by id, oldest first."""
        return self._unplaced.get(service_id, {})

    def services_unplaced(self) -> Iterable[str]:
        """Ids of the services that have tasks without a node."""
        return self._unplaced.keys()

    def tasks_of(self, service_id: str) -> Mapping[str, types.Task]:
        """The tasks of the service by id, oldest first. Attachments are the tasks of the service ""."""
        return self._services.get(service_id, {})

    def services(self) -> Iterable[str]:
        """Ids of the services that have tasks, whether these services are still there or not."""
        return self._services.keys()

    def edition(self, service_id: str) -> object:
        """An object that is replaced whenever a task of the service has changed; None while the service has
        no tasks."""
        return self._editions.get(service_id)

    def tasks_on(self, node_id: str) -> Mapping[str, types.Task]:
        """The tasks that the node has, by id."""
        return self._tasks.get(node_id, {})

    def load_of(self, node_id: str) -> Load | None:
        """What the node's tasks take up there; None for a node that never had any."""
        return self._loads.get(node_id)

    def services_beyond(self, node_ids: Container[str]) -> set[str]:
        """Ids of the services that have tasks on other nodes than these."""
        strange = (tasks for node_id, tasks in self._tasks.items() if node_id not in node_ids)
        return {task.service_id for tasks in strange for task in tasks.values()}

    def ended_on(self, node_id: str) -> Iterable[str]:
        """Ids of the tasks that ended there and are remembered, in the order of their ends."""
        return self._ended.get(node_id, {}).keys()
