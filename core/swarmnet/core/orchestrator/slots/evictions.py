"""Evictions: how long they wait for replacements, and in which order a drained node's tasks leave.

An evicted task keeps serving until its slot's turn, and is then replaced as in an update. If replacements
stall, the remaining slots move all at once. If those stall too, the tasks that may not stay are stopped.
Stateful tasks leave last, because the others' replacements may need them to start.

The only state is `Task.eviction`, and `Task.evicted_at` as the time of the last progress.
"""

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_MONITOR_S, UPDATE_PACE_S
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.nodes import is_drained
from swarmnet.core.orchestrator.slots.updates import EXITED
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_running, is_wanted
from swarmnet.core.store.state import Transaction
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


class Wait(NamedTuple):
    """Why a task may not stop yet. An empty reason lets it stop."""

    reason: str = ""
    until: float | None = None
    is_quorum: bool = False


def is_evicted(task: types.Task) -> bool:
    """Report whether the task runs only until another can take over."""
    return bool(task.eviction) and is_wanted(task) and not is_ended(task)


def is_stalled(task: types.Task, in_slot: Sequence[types.Task]) -> bool:
    """Report whether a slot's new task lacks an address, or follows a failed one."""
    has_failed = any(each.state in EXITED and not (each.eviction or each.host_fault) for each in in_slot[-2:])
    return has_failed or (reason_of(task) == types.TASK_REASON_ADDRESS and not task.after)


def last_nodes(in_slot: Sequence[types.Task]) -> set[str]:
    """Return the ids of the nodes on which a slot last ran, and last tried to."""
    placed = list(filter(was_assigned, in_slot))
    started = [task for task in placed if task.HasField("started_at")]
    return {task.node_id for task in (*started[-1:], *placed[-1:])}


def start_limit_s(spec: types.ServiceSpec) -> float:
    return START_S + sum(
        map(seconds, (spec.stop_grace_period, spec.health.start_period, spec.health.interval))
    )


def wait_for_clients(transaction: Transaction, node: types.Node, now: float) -> Wait:
    """Return the first service that has yet to leave a drained node before its stateful tasks do."""

    def goes_first(task: types.Task) -> bool:
        service = transaction.peek(types.Service, task.service_id)
        return service is not None and is_drained(node, task.spec) and not is_stateful(transaction, service)

    placement = transaction.get_index(Placement)
    for task in placement.tasks_on(node.meta.id).values():
        if goes_first(task) and not task.unreachable:
            return Wait(f"service {task.spec.name} has not left the node yet")
    for id_ in placement.ended_on(node.meta.id):
        old = transaction.peek(types.Task, id_)
        if old and old.slot and goes_first(old) and seconds(old.state_at) < now + UPDATE_PACE_S:
            until = _replaced_at(old, placement.in_slot(old))
            if now < until:
                return Wait(f"service {old.spec.name} is still starting on another node", until)
    return Wait()


def _replaced_at(old: types.Task, in_slot: Sequence[types.Task]) -> float:
    """Return when an ended task counts as replaced, or as not replaceable, unless its slot changes."""
    new = next(filter(is_wanted, reversed(in_slot)), None)
    if new is None or new.unreachable or is_job(old.spec):
        return 0.0
    has_failed = is_ended(new) or is_stalled(new, in_slot)
    limit = seconds(old.state_at) + (STALL_S if has_failed else start_limit_s(new.spec))
    if is_running(new):  # without a health check, it may not have connected yet
        return min(limit, seconds(new.started_at) + UPDATE_MONITOR_S)
    is_delayed = reason_of(new) in (types.TASK_REASON_PREDECESSOR, types.TASK_REASON_RESTART_DELAY)
    return limit if is_placed(new) or is_delayed or not reason_of(new) else 0.0
