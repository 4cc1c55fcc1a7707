"""Jobs: services whose tasks run to completion.

Each change of the service starts a new run, numbered by `spec_version`, and the tasks of earlier runs are
removed. A slot is done once a task of the current run has completed in it. A replicated job runs tasks in at
most `max_concurrent` slots at a time.

A failed task is replaced according to the restart policy, and its slot still counts as active. Once the
policy allows no more restarts, the next slot starts, and the job stays incomplete until it is run again.
"""

from collections.abc import Iterable
from itertools import islice

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import max_concurrent
from swarmnet.core.orchestrator.placement import SlotKey
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.orchestrator.slots.census import Census, Mark, Marks
from swarmnet.core.orchestrator.slots.nodes import may_keep
from swarmnet.core.orchestrator.slots.updates import Slot
from swarmnet.core.orchestrator.tasks import is_ended, is_wanted
from swarmnet.core.text.timestamps import stamp


def begin(service: types.Service, now: float) -> None:
    """Start a new run of the job with its current spec."""
    service.spec_version += 1
    service.run_at.CopyFrom(stamp(now))


def classify(service: types.Service, slot: Slot) -> Marks:
    run = [task for task in slot.tasks if task.spec_version == service.spec_version]
    if completed(service, run):
        return {}
    if not (wanted := list(filter(is_wanted, run))):
        return {Mark.JOB_WAITING: 0}
    goes_on = any(not is_ended(task) or may_restart(task, run, service.spec.restart) for task in wanted)
    return {Mark.JOB_RUNNING: 0} if goes_on else {}


def due(service: types.Service, census: Census) -> list[SlotKey]:
    """Return the job's slots that should start now, within its concurrency limit."""
    is_limited = service.spec.mode == types.SERVICE_MODE_REPLICATED_JOB
    free = max(0, max_concurrent(service.spec) - census.count(Mark.JOB_RUNNING)) if is_limited else None
    return list(islice(census.slots(Mark.JOB_WAITING), free))


def is_unfinished(task: types.Task, node: types.Node | None) -> bool:
    """Report whether a global job still lacks this task's result. It does not wait for a drained node."""
    if task.state == types.TASK_STATE_ORPHANED or task.host_restarted or task.host_fault:
        return node is not None and may_keep(node, task.spec)
    return task.state != types.TASK_STATE_COMPLETE


def completed(service: types.Service, tasks: Iterable[types.Task]) -> int:
    """Count the slots in which a task of the current run has completed."""
    run = (task for task in tasks if task.spec_version == service.spec_version)
    return len({task.slot or task.node_id for task in run if task.state == types.TASK_STATE_COMPLETE})
