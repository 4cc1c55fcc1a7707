"""The GetTaskUsage RPC, which queries nodes for the resource usage of their tasks."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.usage_pb2 import TaskUsage, UsageQuestion
from swarmnet.core.errors import NotFound
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_table import all_tasks
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.store.state import State
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.paging import enforce_size_limit
from swarmnet.manager.specs import lookup


class UsageHandlers(HandlerGroup):
    async def GetTaskUsage(
        self, request: control.GetTaskUsageRequest, context: object
    ) -> control.GetTaskUsageResponse:
        by_node: defaultdict[str, dict[str, types.Task]] = defaultdict(dict)
        for task in _selected_tasks(self._store.state, request.refs):
            by_node[task.node_id][task.meta.id] = task
        results = await asyncio.gather(*(self._usage_at(*each) for each in by_node.items()))
        found = sorted(
            (each for node in results for each in node), key=lambda each: (each.name, each.task_id)
        )
        return enforce_size_limit(
            control.GetTaskUsageResponse(tasks=found), "Specify the services or tasks to query."
        )

    async def _usage_at(self, node_id: str, tasks: dict[str, types.Task]) -> list[TaskUsage]:
        """Query one node for its tasks' usage, and fill in their names and memory limits."""
        question = dispatcher.Question(usage=UsageQuestion(task_ids=tasks))
        answer = (await self._context.ask([node_id], question))[node_id]
        usages = {each.task_id: each for each in answer.usage.tasks}
        state = self._store.state
        node = state.get(types.Node, node_id) or types.Node()
        for task_id, task in tasks.items():
            usage = usages.setdefault(
                task_id, TaskUsage(task_id=task_id, error="the task is no longer running")
            )
            usage.name, usage.hostname = lookup.title(state, task), node.hostname
            usage.error = answer.error or usage.error
            usage.memory_limit_bytes = task.spec.limits.memory_bytes or node.capabilities.memory_bytes
        return [usages[task_id] for task_id in tasks]


def _selected_tasks(state: State, refs: Sequence[str]) -> Iterable[types.Task]:
    """Return the running tasks that match task IDs, task names or services; all if `refs` is empty."""
    if not refs:
        return (task for task in all_tasks(state) if is_running(task))
    return (task for ref in refs for task in lookup.running_tasks(state, ref) or _of_service(state, ref))


def _of_service(state: State, ref: str) -> list[types.Task]:
    try:
        service_id = lookup.service(state, ref).meta.id
    except NotFound:
        raise NotFound(
            f"no such running task or service: {ref}", hint="Run `swarmnet service ps SERVICE` to list tasks."
        ).with_details(kind="task", ref=ref) from None
    tasks = state.get_index(Placement).tasks_of(service_id).values()
    return [task for task in tasks if is_running(task)]
