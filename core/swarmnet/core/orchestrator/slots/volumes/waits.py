"""The slots that wait because of their data, for `status` and the metrics."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement, slot_key
from swarmnet.core.orchestrator.slots.volumes.expected import rejection_on
from swarmnet.core.orchestrator.slots.volumes.protection import is_held, is_stateful
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import State


def waiting_tasks(state: State, service: types.Service) -> list[types.Task]:
    """Return the newest task of each waiting slot whose message says what the slot waits for."""
    if not (service.spec.mounts or service.spec.stateful):
        return []
    placement = state.get_index(Placement)

    def waits(task: types.Task) -> bool:
        if task.unreachable:
            return is_stateful(state, service) or is_held(state, task)
        if reason_of(task) != types.TASK_REASON_VOLUME:
            return False
        if task.state == types.TASK_STATE_PENDING:
            return placement.serving_predecessor(task) is None
        return task is rejection_on(in_slot := placement.in_slot(task), None) and any(map(is_wanted, in_slot))

    return list({slot_key(e): e for e in placement.tasks_of(service.meta.id).values() if waits(e)}.values())
