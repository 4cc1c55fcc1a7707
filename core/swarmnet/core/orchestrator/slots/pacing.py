"""The next step of a service's update and of its evictions, within its budget."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_PACE_S
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.placement import SlotKey, slot_key
from swarmnet.core.orchestrator.slots import evictions, updates
from swarmnet.core.orchestrator.slots.budget import Budget
from swarmnet.core.orchestrator.slots.census import Census, Mark
from swarmnet.core.orchestrator.slots.classify import sick_host
from swarmnet.core.orchestrator.slots.evictions import Room, Wait
from swarmnet.core.orchestrator.slots.machine import Context
from swarmnet.core.orchestrator.slots.nodes import host_fault, is_shutting_down
from swarmnet.core.orchestrator.slots.updates import Slot
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_running, is_wanted
from swarmnet.core.store.objects import copy_of
from swarmnet.core.text.timestamps import seconds

_REPORT_POLL_S: Final = 0.25
_NO_NODE: Final = (types.TASK_REASON_VOLUME, types.TASK_REASON_NO_NODE)
_MAX_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class Step:
    """What to do now. `due` has the times at which the next step may differ without any change."""

    replace: Sequence[SlotKey] = ()
    vacate: Sequence[SlotKey] = ()
    renew: Mapping[SlotKey, Wait] = field(default_factory=dict)
    """The evictions that record progress, with what each waits for from now on."""
    service: types.Service | None = None
    due: Sequence[float] = ()


class _Pacer:
    def __init__(self, context: Context, census: Census, slot: Callable[[SlotKey], Slot]) -> None:
        self._context, self._census, self._slot = context, census, slot
        self._service, self._now = context.service, context.now

    def _running_task(self, key: SlotKey) -> types.Task:
        return next(task for task in self._slot(key).tasks if is_wanted(task) and is_running(task))

    def _explain_quorum(self, budget: Budget, option: str = "update") -> str:
        """Name the slots that use up the budget, or return "" if it frees by itself within a moment."""
        if budget.parallel(count := self._census.count(Mark.DOWN)) > 0:
            return ""
        names = ", ".join(map(self._name, islice(self._census.slots(Mark.DOWN), _MAX_NAMED)))
        names += f" and {count - _MAX_NAMED} more" if count > _MAX_NAMED else ""
        verb = "is" if count == 1 else "are"
        return f"{names} {verb} down, and --{option}-parallelism is {budget.policy.parallelism}"

    def _confirm_quorum(self, budget: Budget, chosen: list[SlotKey]) -> tuple[list[SlotKey], str]:
        """Return the chosen slots that may stop even if all unconfirmed tasks are lost, or why none may."""
        census, most = self._census, budget.keeping_quorum()
        serving = {key for key in chosen if census.has(key, Mark.SERVING)}
        if not serving or census.count(Mark.SERVING) <= most:
            return chosen, ""
        doubted = {
            slot_key(task): is_overdue
            for task, is_overdue in self._context.unconfirmed()
            if is_wanted(task) and census.has(slot_key(task), Mark.SERVING)
        }
        if len(serving | doubted.keys()) > most:
            chosen = budget.take(chosen, math.inf, most - len(doubted))
        if chosen or not (overdue := [key for key in doubted if doubted[key]]):
            return chosen, ""
        return [], f"{self._name(min(overdue))} may be down, as its worker does not answer"

    def _name(self, key: SlotKey) -> str:
        name, node = self._service.spec.name, self._context.nodes.get(key[1])
        return f"{name}.{key[0]}" if node is None else f"{name} on {node.hostname}"


class UpdatePacer(_Pacer):
    """Paces an update or rollback, or the slots on paused, sick or silent nodes that one has skipped."""

    def step(self, prepare_rollback: Callable[[types.Service], str]) -> Step:
        service, census, policy = self._service, self._census, updates.policy_of(self._service)
        if not updates.is_in_progress(service):
            return self._replace(policy, 0)[0]
        if any(map(self._is_watched, self._context.unreported())):
            return Step(due=[self._now + _REPORT_POLL_S])
        failures = service.update_status.failures + census.total(Mark.FAILED)
        may_stop = policy.failure_action != types.FAILURE_ACTION_CONTINUE
        if may_stop and failures > policy.max_failure_ratio * census.count(Mark.ACTIVE):
            tasks = [task for key in census.slots(Mark.FAILED) for task in self._slot(key).tasks]
            return Step(service=updates.after_failures(service, tasks, self._now, prepare_rollback))
        step, postponed = self._replace(policy, failures)
        if postponed != service.update_status.postponed:
            changed = copy_of(service)
            changed.update_status.postponed = postponed
            return Step(service=changed)
        if census.count(Mark.OUTDATED) or census.count(Mark.UPDATING):
            return step
        end = census.highest(Mark.UPDATED) + updates.monitor_s(policy)
        return Step(due=[end]) if self._now < end else Step(service=updates.completed(service, self._now))

    def _is_watched(self, task: types.Task) -> bool:
        is_new = updates.is_monitored(task, self._service) and is_wanted(task) and is_running(task)
        return is_new and self._census.has(slot_key(task), Mark.ACTIVE)

    def _replace(self, policy: types.UpdatePolicy, failures: float) -> tuple[Step, str]:
        """Return the outdated slots to replace now, and why others are postponed."""
        census, budget = self._census, Budget(self._census, policy, self._context.room, self._now)
        if not census.count(Mark.OUTDATED):
            return Step(), ""
        obstacles = {key: why for key in census.slots(Mark.ON_SICK_HOST) if (why := self._obstacle(key))}
        postponed = next(iter(obstacles.values()), "")
        delay_s = max(seconds(policy.delay), min(updates.monitor_s(policy), UPDATE_PACE_S))
        due = [at + delay_s for at, _ in census.since(Mark.UPDATED, self._now, delay_s)]
        most = budget.parallel(census.count(Mark.UPDATING) + len(due))
        is_stateful = self._service.spec.stateful
        # An evicted stateful task may still have clients, and its successor gets the new spec anyway.
        skipped = {*obstacles, *(census.slots(Mark.MUST_LEAVE) if is_stateful else ())}
        turn = budget.take((key for key in census.slots(Mark.OUTDATED) if key not in skipped), most, most)
        most_serving = self._sparing_last(budget, turn)
        if keeps_quorum := is_stateful and not failures:  # tolerated failures would block it for good
            most_serving = min(most_serving, budget.keeping_quorum())
            if census.highest(Mark.OUTDATED) and any(map(self._is_absent, census.slots(Mark.DOWN))):
                postponed = postponed or self._explain_quorum(budget, updates.kind_of(self._service))
        allowed = budget.take(turn, most, most_serving)
        chosen, doubt = self._confirm_quorum(budget, allowed) if keeps_quorum else (allowed, "")
        if chosen != allowed:
            due.append(self._now + _REPORT_POLL_S)
        return Step(chosen, due=due if chosen == turn else due + budget.settling), postponed or doubt

    def _is_absent(self, key: SlotKey) -> bool:
        """Report whether a slot is down for another reason than its turn in the update."""
        if not (self._census.has(key, Mark.UPDATING) or self._census.has(key, Mark.OUTDATED)):
            return True
        return any(
            e.unreachable or reason_of(e) in _NO_NODE for e in filter(is_wanted, self._slot(key).tasks)
        )

    def _sparing_last(self, budget: Budget, turn: Sequence[SlotKey]) -> float:
        """Return the limit for an update that only moves tasks, such as a new constraint."""
        if not (turn and turn[-1][0] and self._census.has(turn[-1], Mark.SERVING)):
            return math.inf
        old, new = map(updates.task_template, (self._running_task(turn[-1]).spec, self._service.spec))
        if old != new or budget.room() < Room.IMPAIRED:
            return math.inf
        return budget.sparing_last(is_relief_coming=len(turn) > 1 or not budget.is_stalled)

    def _obstacle(self, key: SlotKey) -> str:
        """Return why a slot's running task must not be updated yet: its successor needs its sick node."""
        task = self._running_task(key)
        is_tied = local_volumes(task.spec) and local_volumes(self._service.spec)
        if (node := sick_host(task, self._context)) and (is_tied or self._context.room() < Room.IMPAIRED):
            return f"node {node.hostname} cannot run tasks: {host_fault(node)}"
        return ""


class EvictionPacer(_Pacer):
    """Paces the evictions of a service whose slots are at rest."""

    def step(self) -> Step:
        census, now, spec = self._census, self._now, self._service.spec
        leaving = Mark.MUST_LEAVE if census.count(Mark.MUST_LEAVE) else Mark.MAY_LEAVE
        if not census.count(leaving):
            return Step()
        if ahead := census.since(leaving, now + UPDATE_PACE_S):  # the previous leader's clock was fast
            return Step(renew={key: Wait() for _, key in ahead})
        budget = Budget(census, spec.update, self._context.room, now)
        required = sorted(census.slots(Mark.MUST_LEAVE))
        if not spec.stateful:
            return self._move(budget, leaving, required, list(census.slots(Mark.MOVABLE)))
        return self._move_stateful(budget, required)

    def _move_stateful(self, budget: Budget, required: Sequence[SlotKey]) -> Step:
        quorum, waits = self._explain_quorum(budget), {}
        for key in required:
            node = self._context.nodes.get(self._running_task(key).node_id)
            if node is None or is_shutting_down(node):
                return Step(vacate=[key])
            waits[key] = Wait(quorum, is_quorum=True) if quorum else self._context.wait_for_clients(node)
        due = budget.settling + [each.until for each in waits.values() if each.until is not None]
        ready = [key for key in required if not waits[key].reason]
        allowed = budget.take(ready, math.inf, budget.keeping_quorum())
        free, doubt = self._confirm_quorum(budget, allowed)
        if free != allowed:
            waits |= dict.fromkeys(ready, Wait(doubt, is_quorum=bool(doubt)))
            due.append(self._now + _REPORT_POLL_S)
        changed = {key: e for key, e in waits.items() if e.reason != self._running_task(key).eviction_wait}
        if changed or not free:
            return Step(renew=changed, due=due)
        return self._move(
            budget, Mark.MUST_LEAVE, free, [e for e in free if self._census.has(e, Mark.MOVABLE)]
        )

    def _move(
        self, budget: Budget, leaving: Mark, required: Sequence[SlotKey], movable: Sequence[SlotKey]
    ) -> Step:
        now, spec, progress_at = self._now, self._service.spec, self._census.highest(leaving)
        room, coming = budget.room(), budget.coming
        # The load balancers of a restarting worker cannot follow a move.
        is_unsafe = required and spec.networks and self._context.nodes.has_restarting
        if is_unsafe and now < progress_at + evictions.START_S:
            return Step(due=[progress_at + evictions.START_S])
        deadline = progress_at + (evictions.STALL_S if budget.is_stalled else evictions.start_limit_s(spec))
        most = math.inf if coming and now >= deadline else budget.parallel(coming)
        chosen = budget.take(movable, most, budget.sparing_last(is_relief_coming=coming > 0))
        if chosen and room >= Room.IMPAIRED:
            return Step(chosen, renew=dict.fromkeys([max(self._census.slots(leaving)), *chosen], Wait()))
        if required and (now >= deadline or (room is Room.NONE and not coming)):
            return Step(vacate=required)
        return Step(due=[each for each in (deadline, *budget.settling) if each > now])
