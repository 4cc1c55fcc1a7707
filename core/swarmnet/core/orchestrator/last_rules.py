"""The index of access rules that no service has any longer, but that its remaining tasks still need.

Rules change without replacing tasks, so a task's own spec may allow what was since revoked, or the reverse.
"""

from collections.abc import Callable

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.store.objects import copy_of
from swarmnet.core.store.state import State


class LastRules:
    """The last rules of removed services and removed host ports, for as long as the service has tasks."""

    def __init__(self) -> None:
        self._task_counts: dict[str, int] = {}
        self._specs: dict[str, types.ServiceSpec] = {}

    def get(self, service_id: str) -> types.ServiceSpec | None:
        return self._specs.get(service_id)

    def replace_task(self, old: types.Task | None, new: types.Task | None) -> None:
        if old is None and new is not None:
            self._task_counts[new.service_id] = self._task_counts.get(new.service_id, 0) + 1
        elif old is not None and new is None:
            self._task_counts[old.service_id] -= 1
            if not self._task_counts[old.service_id]:
                del self._task_counts[old.service_id]
                self._specs.pop(old.service_id, None)

    def replace_service(self, old: types.Service | None, new: types.Service | None) -> None:
        if old is None or old.meta.id not in self._task_counts:
            return
        if new is None or _host_ports(old.spec).keys() - _host_ports(new.spec).keys():
            last = task_rules(old.spec, self.get(old.meta.id))
            last.allow_from.extend(old.spec.allow_from)
            last.labels[STACK_LABEL] = old.spec.labels.get(STACK_LABEL, "")
            self._specs[old.meta.id] = last

    def freeze(self) -> Callable[[], bytes]:
        snapshot = store.Snapshot()
        for id_, spec in self._specs.items():
            snapshot.objects.add(service=types.Service(meta=types.Meta(id=id_), spec=spec))
        return snapshot.SerializeToString

    def restore(self, encoded: bytes) -> None:
        services = (copy_of(each.service) for each in store.Snapshot.FromString(encoded).objects)
        self._specs = {each.meta.id: each.spec for each in services}


def task_rules(spec: types.ServiceSpec, earlier: types.ServiceSpec | None = None) -> types.ServiceSpec:
    """Return the part of a service's spec that its running tasks follow, with `earlier`'s host ports too."""
    rules = types.ServiceSpec(name=spec.name, allow_to=spec.allow_to, egress_policy=spec.egress_policy)
    if spec.HasField("stateful"):
        rules.stateful = spec.stateful
    if spec.restart.ByteSize():
        rules.restart.CopyFrom(spec.restart)
    rules.endpoint.ports.extend((_host_ports(earlier) | _host_ports(spec)).values())
    return rules


def ruling_spec(state: State, task: types.Task) -> types.ServiceSpec:
    """Return a spec with the name, stack label and rules that apply to the task now."""
    if (service := state.get(types.Service, task.service_id)) is not None:
        return service.spec
    return state.get_index(LastRules).get(task.service_id) or task.spec


def update_rules(state: State, task: types.Task) -> None:
    """Give a copy of a task its current egress rules, host port sources, restart policy and `stateful`."""
    spec, ruling = task.spec, ruling_spec(state, task)
    service = state.get(types.Service, task.service_id)
    if ruling.stateful or (service is not None and is_stateful(state, service)):
        spec.stateful = True
    elif ruling.HasField("stateful"):
        spec.stateful = False
    else:
        spec.ClearField("stateful")
    if spec.restart != ruling.restart:
        spec.restart.CopyFrom(ruling.restart)
    if (spec.allow_to, spec.egress_policy) != (ruling.allow_to, ruling.egress_policy):
        spec.ClearField("allow_to")
        spec.allow_to.extend(ruling.allow_to)
        spec.egress_policy = ruling.egress_policy
    if own := _host_ports(spec):
        newest = own | _host_ports(state.get_index(LastRules).get(task.service_id)) | _host_ports(ruling)
        for key, port in own.items():
            port.allow_from[:] = list(newest[key].allow_from)


def _host_ports(spec: types.ServiceSpec | None) -> dict[tuple[int, int, str], types.PublishedPort]:
    ports = spec.endpoint.ports[:] if spec is not None else []
    return {(e.protocol, e.published, e.host_ip): e for e in ports if e.mode == types.PUBLISH_MODE_HOST}
