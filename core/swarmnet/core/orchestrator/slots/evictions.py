"""Evictions: which of the tasks that have to leave their nodes are replaced next.

An evicted task keeps serving until its slot's turn, and is then replaced as in an update. If replacements
stall, the remaining slots move all at once. If those stall too, the tasks that may not stay are stopped.

The only state is `Task.eviction`, and `Task.evicted_at` as the time of the last progress.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_PACE_S
from swarmnet.core.orchestrator.slots.updates import EXITED, Slot, policy_of, task_template
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_running, is_wanted
from swarmnet.core.text.timestamps import seconds

STALL_S: Final = 30.0
"""How long an eviction waits for replacements that fail or have no node."""
START_S: Final = 300.0
"""How long it waits for a replacement that is starting, besides the delays in the service's spec."""


class Room(IntEnum):
    """The best node that a new task of a service can get."""

    NONE = auto()
    LATER = auto()
    """A node that is away, or is still stopping other tasks."""
    IMPAIRED = auto()
    HEALTHY = auto()


@dataclass(frozen=True, slots=True)
class Step:
    """The slots to replace and to vacate now, others that record the progress, and the next step's time."""

    replace: Sequence[Slot] = ()
    vacate: Sequence[Slot] = ()
    renew: Sequence[Slot] = ()
    due: float | None = None


def is_evicted(task: types.Task) -> bool:
    """Report whether the task runs only until another can take over."""
    return bool(task.eviction) and is_wanted(task) and not is_ended(task)


def step(
    spec: types.ServiceSpec, slots: Sequence[Slot], room: Room, now: float, *, has_restarting: bool
) -> Step:
    """Return the next step for a service that has evicted tasks, and whose slots are at rest.

    A drain waits while a worker restarts, because that node's load balancers cannot follow a move.
    """
    leaving = [(slot, task) for slot in slots for task in slot.tasks if is_evicted(task)]
    if ahead := [slot for slot, task in leaving if seconds(task.evicted_at) > now + UPDATE_PACE_S]:
        return Step(renew=ahead)  # the previous leader's clock was fast
    required = [(slot, task) for slot, task in leaving if task.eviction == types.EVICTION_REQUIRED]
    coming = [(slot, task) for slot in slots for task in slot.tasks if _is_coming(task, room, now)]
    is_stalled = all(_is_stalled(slot, task, room) for slot, task in coming)
    progress_at = max(seconds(task.evicted_at) for _, task in required or leaving)
    if has_restarting and required and spec.networks and now < progress_at + START_S:
        return Step(due=progress_at + START_S)
    deadline = progress_at + (STALL_S if is_stalled else _start_limit_s(spec))

    waiting = [slot for slot, _ in leaving if sum(map(is_wanted, slot.tasks)) == 1]
    count = len(waiting) if room >= Room.IMPAIRED else 0
    if spec.update.parallelism and (now < deadline or not coming):
        count = min(count, spec.update.parallelism - len(coming))
    if spec.update.order != types.UPDATE_ORDER_START_FIRST:
        serving = sum(_serves(task, now) for slot in slots for task in slot.tasks)
        count = min(count, max(serving - 1, 0 if coming else 1))
    if count > 0:
        return Step(replace=waiting[:count], renew=[(required or leaving)[-1][0]])
    if required and (now >= deadline or (room is Room.NONE and not coming)):
        return Step(vacate=[slot for slot, _ in required])
    settled = (seconds(task.started_at) + UPDATE_PACE_S for _, task in coming if is_running(task))
    return Step(due=min((each for each in (deadline, *settled) if each > now), default=None))


def spare_last_task(
    service: types.Service,
    slots: Sequence[Slot],
    chosen: Sequence[Slot],
    room: Callable[[], Room],
    now: float,
) -> Step:
    """Return the slots that an update chose, without the last serving one if its task only has to move."""
    if not chosen or policy_of(service).order == types.UPDATE_ORDER_START_FIRST:
        return Step(replace=chosen)
    running = (
        task for slot in slots for task in slot.tasks if task.slot and is_wanted(task) and is_running(task)
    )
    serving = [task for task in running if task.spec_version != service.spec_version or _serves(task, now)]
    stops_all = serving and {task.slot for task in serving} <= {each.slot for each in chosen}
    if (
        not stops_all
        or task_template(serving[-1].spec) != task_template(service.spec)
        or room() < Room.IMPAIRED
    ):
        return Step(replace=chosen)
    others = [each for each in chosen if each.slot != serving[-1].slot]
    coming = [(slot, task) for slot in slots for task in slot.tasks if _is_coming(task, room(), now)]
    if not others and all(_is_stalled(slot, task, room()) for slot, task in coming):
        return Step(replace=chosen)
    settled = (seconds(task.started_at) + UPDATE_PACE_S for _, task in coming if is_running(task))
    return Step(replace=others, due=min(settled, default=None))


def _serves(task: types.Task, now: float) -> bool:
    """Report whether the task has run long enough for all nodes to send to it."""
    started_at = seconds(task.started_at)
    is_new = started_at - UPDATE_PACE_S < now < started_at + UPDATE_PACE_S and not task.eviction
    return is_wanted(task) and is_running(task) and not is_new


def _is_coming(task: types.Task, room: Room, now: float) -> bool:
    if not is_wanted(task) or is_ended(task) or task.unreachable:
        return False
    return not _serves(task, now) if is_placed(task) else room is not Room.NONE


def _is_stalled(slot: Slot, task: types.Task, room: Room) -> bool:
    """Report whether a coming task lacks a node or an address, or follows a failed one."""
    if is_placed(task):
        return False
    has_failed = any(
        each.state in EXITED and not (each.eviction or each.host_fault) for each in slot.tasks[-2:]
    )
    lacks_address = task.state == types.TASK_STATE_NEW and bool(task.message) and not task.after
    return has_failed or lacks_address or room < Room.IMPAIRED


def _start_limit_s(spec: types.ServiceSpec) -> float:
    return START_S + sum(
        map(seconds, (spec.stop_grace_period, spec.health.start_period, spec.health.interval))
    )
