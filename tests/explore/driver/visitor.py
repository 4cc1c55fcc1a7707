"""Services that exist only within one action, so that the model does not know them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.explore.driver import waits
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types


def tasks_of(swarm: Swarm, name: str) -> list[types.Task]:
    id_ = swarm.api.GetService(control.GetRequest(ref=name)).service.meta.id
    return [each for each in swarm.api.ListTasks(control.ListTasksRequest()).tasks if each.service_id == id_]


@contextmanager
def visitor(
    swarm: Swarm, name: str, *words: str, until: Callable[[types.Task], object]
) -> Iterator[list[types.Task]]:
    """Create a service, and yield its tasks once all meet the condition. It remains after a failure."""
    swarm.command("service", "create", "-d", f"--name={name}", *words)

    def late() -> list[str]:
        tasks = tasks_of(swarm, name) or [types.Task()]
        return [f"{name} is {types.TaskState.Name(e.state)}: {e.message}" for e in tasks if not until(e)]

    waits.until_none(swarm, "swarm_settles", late)
    yield tasks_of(swarm, name)
    swarm.command("service", "rm", name)


def is_running(task: types.Task) -> bool:
    return task.state == types.TASK_STATE_RUNNING
