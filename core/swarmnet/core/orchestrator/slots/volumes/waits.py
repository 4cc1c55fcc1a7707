"""The slots that wait because of their data, for `status` and the metrics."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement, SlotKey, slot_key
from swarmnet.core.orchestrator.slots.volumes.expected import last_without_data
from swarmnet.core.orchestrator.slots.volumes.protection import is_held, is_stateful
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import State


def waiting_tasks(state: State, service: types.Service) -> list[types.Task]:
    """Return one task of each waiting slot. Its message says what the slot waits for."""
    placement, waiting = state.get_index(Placement), dict[SlotKey, types.Task]()
    for task in (
        placement.tasks_of(service.meta.id).values() if service.spec.mounts or service.spec.stateful else ()
    ):
        has_reason = reason_of(task) == types.TASK_REASON_VOLUME
        if task.unreachable and (is_stateful(state, service) or is_held(state, task)):
            waiting.setdefault(slot_key(task), task)
        elif (
            has_reason and task.state == types.TASK_STATE_PENDING and not placement.serving_predecessor(task)
        ) or (
            has_reason
            and task is last_without_data(in_slot := placement.in_slot(task))
            and any(map(is_wanted, in_slot))
        ):
            waiting[slot_key(task)] = task
    return list(waiting.values())
