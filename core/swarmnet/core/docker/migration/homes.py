"""Which data a service keeps on its hosts, and on which hosts its slots last ran."""

import re
from collections.abc import Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.migration.record import own_spec
from swarmnet.core.docker.migration.swarms import Swarm, is_ready
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_running, is_wanted
from swarmnet.core.orchestrator.templates import expand, task_context

_SLOT: Final = re.compile(r"\{\{[^}]*\.Task\.Slot\b")
_ID: Final = re.compile(r"\{\{[^}]*\.(Node|Service)\.ID\b")


def written_directories(spec: types.ServiceSpec) -> list[str]:
    binds = (each for each in spec.mounts if each.type == types.MOUNT_TYPE_BIND and not each.read_only)
    return [each.source for each in binds if not each.source.endswith(".sock")]


def data_of(spec: types.ServiceSpec) -> list[str]:
    """Return the volumes and directories that differ from host to host."""
    return [*local_volumes(spec), *written_directories(spec)]


def has_data_per_slot(spec: types.ServiceSpec) -> bool:
    return any(map(_SLOT.search, data_of(spec)))


def names_data_by_id(spec: types.ServiceSpec) -> bool:
    """Report whether a volume or directory is named after an ID. A global service's slot is its node's."""
    is_by_node = spec.mode not in REPLICATED and has_data_per_slot(spec)
    return is_by_node or any(_ID.search(each.source) for each in spec.mounts)


def volumes_of(spec: types.ServiceSpec, slot: int, node: types.Node) -> list[str]:
    context = task_context(types.Task(spec=spec, slot=slot), node)
    return [expand(each, context) for each in local_volumes(spec)]


def active_tasks(swarm: Swarm, name: str) -> list[types.Task]:
    """Return the tasks that have a container, or may get one."""

    def is_active(task: types.Task) -> bool:
        if task.state == types.TASK_STATE_ORPHANED:
            node = swarm.nodes_by_id.get(task.node_id)
            return node is not None and (task.unkillable or not is_ready(node))
        if is_placed(task):
            return not is_ended(task) and bool(swarm.host(task))
        return is_wanted(task)

    return list(filter(is_active, swarm.tasks_of(name)))


def is_finished(swarm: Swarm, name: str) -> bool:
    """Report whether a service has run to completion, as a job or as one that is not restarted."""
    spec = swarm.services[name].spec
    if active_tasks(swarm, name):
        return False
    last = {task.slot or task.node_id: task.state for task in swarm.tasks_of(name)}
    has_completed = set(last.values()) == {types.TASK_STATE_COMPLETE}
    return is_job(spec) or (has_completed and spec.restart.condition != types.RESTART_CONDITION_ANY)


def last_homes(swarm: Swarm, name: str) -> list[tuple[int, str]]:
    """Return the slots that have run, each with its last host. A global service's slots are all 0."""
    spec = own_spec(swarm.services[name].spec)
    if not data_of(spec):
        return []
    if spec.mode not in REPLICATED:
        return sorted({(0, swarm.host(task)) for task in active_tasks(swarm, name) if _has_run(swarm, task)})
    tasks = swarm.tasks_of(name)
    hosts = {task.slot: swarm.host(task) for task in sorted(tasks, key=is_running) if _has_run(swarm, task)}
    wanted = {task.slot for task in tasks if is_wanted(task)}
    kept = sorted(hosts, key=lambda slot: (slot not in wanted, slot))[: spec.replicas]
    return [(slot, hosts[slot]) for slot in sorted(kept)]


def doubtful_homes(swarm: Swarm, name: str) -> dict[int, set[str]]:
    """Return the slots that do not run and have been tried on several hosts, with those hosts."""
    spec, tasks = own_spec(swarm.services[name].spec), swarm.tasks_of(name)
    idle = {slot for slot, _ in last_homes(swarm, name) if slot} - {e.slot for e in tasks if is_running(e)}
    eligible = swarm.eligible_hosts(spec)
    tried = {slot: {swarm.host(e) for e in tasks if e.slot == slot and _has_run(swarm, e)} for slot in idle}
    return {slot: hosts & eligible for slot, hosts in tried.items() if len(hosts & eligible) > 1}


def renumbered(homes: Sequence[tuple[int, str]], spec: types.ServiceSpec) -> list[tuple[int, str]]:
    """Close the gaps that scaling down leaves in the slots: a service that starts has slots from 1."""
    if spec.mode not in REPLICATED or all(slot <= spec.replicas for slot, _ in homes):
        return list(homes)
    return [(slot, host) for slot, (_, host) in enumerate(homes, 1)]


def _has_run(swarm: Swarm, task: types.Task) -> bool:
    has_started = task.state >= types.TASK_STATE_PREPARING and task.state != types.TASK_STATE_REJECTED
    return has_started and bool(swarm.host(task))
