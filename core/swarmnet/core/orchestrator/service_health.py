"""The health of a service, for `status`, the wait of a deploy, the metrics and the dashboard."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import ServiceHealth, ServiceView
from swarmnet.core.orchestrator.failure_advice import creation_of, has_crashed
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.preparation import is_blocked
from swarmnet.core.orchestrator.task_display import task_message
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_ended, is_running, is_wanted
from swarmnet.core.text.timestamps import seconds

LOOP_CRASHES: Final = 3
"""The number of short runs in a row that make a crash loop."""
_SHORT_RUN_S: Final = 60.0
_RECENT_S: Final = 600.0
_WAIT_GRACE_S: Final = 10.0
"""Every task waits briefly."""
_IN_PROGRESS: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)


def service_health(view: ServiceView, tasks: Collection[types.Task], now_s: float) -> ServiceHealth:
    """Decide a service's health from the counts in its view, and its tasks with their history."""
    spec, update = view.service.spec, view.service.update_status.state
    health, failures = ServiceHealth(), list[types.Task]()
    is_held_up = has_failed_recently = False
    for slot in _troubled_slots(tasks):
        if is_wanted(slot[0]) and has_completed(slot[0], spec):
            health.completed += not is_job(spec) and not any(map(is_running, filter(is_wanted, slot)))
            continue
        if failure := _unresolved_failure(slot, now_s):
            failures.append(failure)
            health.crash_loop |= is_running(slot[0])
        is_held_up |= any(is_waiting(e) and now_s - seconds(e.state_at) > _WAIT_GRACE_S for e in slot)
        has_failed_recently |= any(has_failed(e) and now_s - seconds(e.state_at) < _RECENT_S for e in slot)
    if crashes := list(filter(has_crashed, failures)):
        health.crash = task_message(max(crashes, key=creation_of)) or "it failed"
    health.completed = min(health.completed, max(view.desired - view.running, 0))
    is_short = view.running + health.completed < view.desired
    if health.crash_loop or (is_short and (failures or is_held_up)):
        health.state = ServiceHealth.STATE_BROKEN
    elif is_short:
        health.state = ServiceHealth.STATE_STARTING
    elif has_failed_recently or is_held_up or update in _PAUSED:
        health.state = ServiceHealth.STATE_WARNING
    else:
        health.state = ServiceHealth.STATE_UPDATING if update in _IN_PROGRESS else ServiceHealth.STATE_OK
    return health


def health_of(view: ServiceView, tasks: Iterable[types.Task], now_s: float) -> ServiceHealth:
    """Return the managers' verdict. Those of 0.8.0 give none, so decide it from the swarm's `tasks` then."""
    if view.HasField("health"):
        return view.health
    return service_health(view, [each for each in tasks if each.service_id == view.service.meta.id], now_s)


def is_problem(health: ServiceHealth) -> bool:
    """Report whether a service does not do all that its spec asks for."""
    return health.state in (ServiceHealth.STATE_STARTING, ServiceHealth.STATE_BROKEN)


def has_completed(task: types.Task, spec: types.ServiceSpec) -> bool:
    """Report whether the task exited with 0, and the service with this spec expects no more of its slot."""
    is_server = not is_job(spec) and spec.restart.condition == types.RESTART_CONDITION_ANY
    return task.state == types.TASK_STATE_COMPLETE and not is_server


def has_failed(task: types.Task) -> bool:
    """Report whether the task could not start, or ended when it should not."""
    return task.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED) or has_crashed(task)


def is_waiting(task: types.Task) -> bool:
    """Report whether the task is unreachable, or waits for more than its predecessor or restart delay."""
    if task.unreachable:
        return True
    if not task.message or is_ended(task) or reason_of(task) == types.TASK_REASON_RESTART_DELAY:
        return False
    return not task.after or is_blocked(task)


def unresolved_crashes(tasks: Collection[types.Task], now_s: float) -> Iterator[types.Task]:
    """Yield the last ended task of each slot, if that task crashed and the slot has not recovered."""
    failures = (_unresolved_failure(slot, now_s) for slot in _troubled_slots(tasks))
    return (each for each in failures if each is not None and has_crashed(each))


def _troubled_slots(tasks: Collection[types.Task]) -> Iterable[Sequence[types.Task]]:
    """Return the tasks, newest first, of each slot in which one has ended by itself or waits."""
    ended = types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED
    troubled = {_slot_of(each) for each in tasks if each.state in ended or is_waiting(each)}
    slots: defaultdict[tuple[str, int | str], list[types.Task]] = defaultdict(list)
    for task in tasks if troubled else ():
        if (slot := _slot_of(task)) in troubled:
            slots[slot].append(task)
    return (sorted(each, key=creation_of, reverse=True) for each in slots.values())


def _slot_of(task: types.Task) -> tuple[str, int | str]:
    return task.service_id, task.slot or task.node_id


def _unresolved_failure(slot: Sequence[types.Task], now_s: float) -> types.Task | None:
    """Return the slot's last ended task if it failed, and no successor of its spec has overcome that."""
    newest = slot[0]
    ended = [each for each in slot if is_ended(each) and each.spec_version == newest.spec_version]
    if not ended or not has_failed(ended[0]):
        return None
    if is_running(newest):
        return ended[0] if _is_crash_loop(newest, ended[:LOOP_CRASHES], now_s) else None
    return None if newest is not ended[0] and ended[0].host_restarted else ended[0]


def _is_crash_loop(running: types.Task, earlier: Sequence[types.Task], now_s: float) -> bool:
    """Report whether the earlier tasks all crashed early, and the running one has yet to outlive them."""
    if len(earlier) < LOOP_CRASHES or not all(has_crashed(each) and not each.host_fault for each in earlier):
        return False
    longest_s = max(_run_s(each, seconds(each.state_at)) for each in earlier)
    return longest_s < _SHORT_RUN_S and _run_s(running, now_s) < min(1.5 * longest_s + 1, _SHORT_RUN_S)


def _run_s(task: types.Task, until_s: float) -> float:
    return until_s - seconds(task.started_at if task.HasField("started_at") else task.state_at)
