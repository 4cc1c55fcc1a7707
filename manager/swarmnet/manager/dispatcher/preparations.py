"""Stores the workers' reports on the successors whose images they get ready."""

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator import preparation
from swarmnet.core.orchestrator.task_reasons import set_task_message
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.loops.loop import Batch


class PreparationReports:
    """The reports that are not yet committed. Only the node of a task's latest request may answer it."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.pending: dict[str, dispatcher.TaskStatus] = {}

    def offer(self, node_id: str, status: dispatcher.TaskStatus, message: str) -> None:
        answer = types.Preparation(
            state=status.preparation.state, node_id=node_id, number=status.preparation.number
        )
        if _is_awaited(answer, self._state.get(types.Task, status.task_id)):
            self.pending[status.task_id] = dispatcher.TaskStatus(
                preparation=answer, message=message, host_fault=status.host_fault
            )

    def plan(self, transaction: Transaction, batch: Batch, now: float) -> None:
        """Write the queued reports. Each stays queued until a later pass finds it committed."""
        for task_id, report in list(self.pending.items()):
            if batch.full:
                return
            task = transaction.peek(types.Task, task_id)
            node = transaction.peek(types.Node, report.preparation.node_id)
            if task is not None and node is not None and _is_awaited(report.preparation, task):
                _apply(report, changed := transaction.edit(task), node, now)
                if changed != task:
                    transaction.put(changed)
                    batch.add(changed)
                    continue
            del self.pending[task_id]


def _is_awaited(answer: types.Preparation, task: types.Task | None) -> bool:
    is_asked = preparation.requested_node(task) == answer.node_id
    return task is not None and is_asked and task.preparation.number == answer.number


def _apply(report: dispatcher.TaskStatus, task: types.Task, node: types.Node, now: float) -> None:
    if report.preparation.state == preparation.READY:
        preparation.set_ready(task, node.meta.id)
    elif report.preparation.state == preparation.FAILED:
        task.preparation.state = preparation.FAILED
        task.node_id, task.state, task.host_fault = node.meta.id, types.TASK_STATE_REJECTED, report.host_fault
        task.state_at.CopyFrom(stamp(now))
        set_task_message(task, report.message)
    else:
        preparation.set_requested(task, node, report.message)
