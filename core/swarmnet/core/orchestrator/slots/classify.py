"""Classifies one slot for its service's census."""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.preparation import find_succession, is_blocked, promised_node
from swarmnet.core.orchestrator.slots import jobs, updates
from swarmnet.core.orchestrator.slots.census import Mark, Marks
from swarmnet.core.orchestrator.slots.evictions import is_stalled
from swarmnet.core.orchestrator.slots.machine import Context, Goal, is_ready
from swarmnet.core.orchestrator.slots.nodes import can_start, may_keep
from swarmnet.core.orchestrator.slots.updates import Slot
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_running, is_wanted
from swarmnet.core.text.timestamps import seconds

_Found: TypeAlias = Iterator[tuple[Mark, float]]


def classify(slot: Slot, goal: Goal, context: Context) -> Marks:
    service = context.service
    if is_job(service.spec):
        return jobs.classify(service, slot) if goal is Goal.RUN else {}
    # A stateful global service's member on an absent node still counts towards its quorum.
    if goal is not Goal.RUN and not (context.is_stateful and slot.tasks and goal is not Goal.CLOSE):
        return {}
    wanted = list(filter(is_wanted, slot.tasks))
    marks = {mark: value for task in wanted for mark, value in _of_task(task, slot, context)}
    if Mark.SERVING not in marks:
        marks[Mark.DOWN] = 0
    if goal is Goal.RUN:
        marks[Mark.ACTIVE] = 0
        marks.update(_of_version(slot, wanted, context))
        marks.update(_of_succession(wanted, context))
        if len(wanted) == 1 and wanted[0].eviction and is_running(wanted[0]):
            marks[Mark.MOVABLE] = 0
    return marks


def _of_task(task: types.Task, slot: Slot, context: Context) -> _Found:
    if is_ended(task) or task.unreachable:
        return
    if not (is_placed(task) or promised_node(task)):
        yield Mark.STALLED if is_stalled(task, slot.tasks) or is_blocked(task) else Mark.PENDING, 0
    elif not is_running(task):
        yield Mark.STARTING, 0
    elif task.eviction == types.EVICTION_REQUIRED:
        yield from ((Mark.SERVING, 0), (Mark.MUST_LEAVE, seconds(task.evicted_at)))
    elif task.eviction:
        yield from ((Mark.SERVING, 0), (Mark.MAY_LEAVE, seconds(task.evicted_at)), (Mark.SEEKS_ROOM, 0))
    else:
        is_outdated = task.spec_version != context.service.spec_version
        is_due = is_outdated and updates.is_in_progress(context.service)
        yield Mark.SERVING, 0 if is_due else seconds(task.started_at)
        if task.node_id in context.fenced or not context.nodes.is_untroubled(task.node_id):
            yield Mark.SEEKS_ROOM, 0


def _of_succession(wanted: Sequence[types.Task], context: Context) -> _Found:
    succession = find_succession(wanted)
    if succession is None or not is_running(succession.old) or is_ended(succession.new):
        return
    yield Mark.PREPARING, 0
    if is_blocked(succession.new):
        yield Mark.BLOCKED, 0
    elif context.is_stateful and is_ready(succession.new, context.nodes):
        yield Mark.PREPARED, 0


def _of_version(slot: Slot, wanted: Sequence[types.Task], context: Context) -> _Found:
    service = context.service
    is_updating = updates.is_in_progress(service)
    if any(task.spec_version == service.spec_version for task in wanted):
        if new := [task for task in slot.tasks if updates.is_monitored(task, service)]:
            settled_at = min(updates.settle_times(new), default=None)
            yield (Mark.UPDATING, 0) if settled_at is None else (Mark.UPDATED, settled_at)
        if is_updating and (failures := sum(updates.early_failures(task, service) for task in wanted)):
            yield Mark.FAILED, failures
    elif is_updating or (wanted and not updates.is_paused(service)):
        running = list(filter(is_running, wanted))
        yield Mark.OUTDATED, bool(running)
        if any(sick_host(task, context) for task in running):
            yield Mark.ON_SICK_HOST, 0


def sick_host(task: types.Task, context: Context) -> types.Node | None:
    """Return a task's node if the task may stay there, but its successor could not start there."""
    node, spec = context.nodes.get(task.node_id), context.service.spec
    return None if node is None or can_start(node, spec) or not may_keep(node, spec) else node
