"""The running tasks that lack part of their networking. Connectivity tests try only a sample of the tasks."""

from collections.abc import Callable, Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.task_reasons import NetworkHint
from swarmnet.manager.slices import in_slices

_MAX_LISTED: Final = 20


async def incomplete_tasks(
    tasks: Iterable[types.Task], hint_of: Callable[[types.Task], str], hostname: Callable[[str], str]
) -> list[str]:
    """Return a line with the name, node and reason for the first few tasks that lack networking."""
    lines = [
        f"{task_name(task.spec.name, task.slot, task.node_id)} on {hostname(task.node_id)}: {hint}"
        async for task in in_slices(tasks)
        if isinstance(hint := hint_of(task), NetworkHint)
    ]
    return sorted(lines)[:_MAX_LISTED]
