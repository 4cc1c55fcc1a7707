"""The cluster store's encoding of an endpoint, which release 0.1.0 defined as a task with one attachment.

Hosts of different releases share a store without a version gate, so the encoding cannot change.
"""

from collections.abc import Iterable

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types


def new_record(
    endpoint_id: str, host_id: str, name: str, *, pid: int = 0, image: str = "", command: Iterable[str] = ()
) -> shared.SharedEndpoint:
    """Return the record of a new endpoint, still without a network. An empty name is derived from the id."""
    name = name or _generated_name(endpoint_id)
    task = types.Task(
        meta=types.Meta(id=endpoint_id),
        node_id=host_id,
        spec=types.ServiceSpec(image=image, command=command, hostname=name),
        state=types.TASK_STATE_ASSIGNED,
        desired_state=types.TASK_STATE_RUNNING,
    )
    return shared.SharedEndpoint(task=task, name=name, pid=pid)


def set_state(container: shared.SharedEndpoint, state: shared.SharedEndpoint.State.ValueType) -> None:
    """Set a container's state. Releases before 0.8.0 resolve only `name`, and in any state."""
    task, container.state = container.task, state
    is_named = state == shared.SharedEndpoint.RUNNING and task.attachments[0].names
    container.name = task.attachments[0].names[0] if is_named else _generated_name(task.meta.id)


def _generated_name(endpoint_id: str) -> str:
    return f"run-{endpoint_id[:12]}"
