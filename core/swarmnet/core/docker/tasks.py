"""Docker Engine API format of tasks, and task filters."""

from collections.abc import Mapping
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Choices, Predicates, has_label
from swarmnet.core.docker.http_errors import with_docker_commands
from swarmnet.core.docker.objects import Document, enum_name, format_time, meta
from swarmnet.core.docker.service_document import port_document, template_document
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.task_display import (
    desired_state,
    is_starting,
    published_on_node,
    task_name,
)
from swarmnet.core.orchestrator.task_reasons import reason_of

_STATE: Final = "TASK_STATE_"
_DOCKER_STATES: Final = (
    "new pending assigned accepted preparing ready starting running complete shutdown failed rejected remove "
    "orphaned"
)
"""All of Docker's task states, including some that swarmnet never uses."""
CHOICES: Final[Choices] = {"desired-state": _DOCKER_STATES.split()}


def task_filters(services: Mapping[str, types.Service]) -> Predicates[types.Task]:
    """Return the predicates for task filters. `services` maps IDs to the tasks' services.

    The `service` and `node` predicates match everything, because the managers apply those filters.
    """

    def is_up_to_date(task: types.Task, value: str) -> bool:
        newest = task.spec_version == services[task.service_id].spec_version
        return newest == (value in ("true", "1"))

    return {
        "id": lambda each, value: each.meta.id.startswith(value),
        "name": lambda each, value: full_name(each).startswith(value),
        "label": lambda each, value: has_label(services[each.service_id].spec.labels, value),
        "desired-state": lambda each, value: (
            enum_name(types.TaskState, desired_state(each), _STATE) == value.lower()
        ),
        "runtime": lambda each, value: value == "container",
        "_up-to-date": is_up_to_date,
        "service": lambda each, value: True,
        "node": lambda each, value: True,
    }


def full_name(task: types.Task) -> str:
    """Return Docker's name for a task, such as web.1.ID."""
    return f"{task_name(task.spec.name, task.slot, task.node_id)}.{task.meta.id}"


def task_document(task: types.Task, networks: Mapping[str, str], *, awaited: bool = False) -> Document:
    """Return a task as Docker API JSON. `networks` maps network IDs to names.

    `awaited` numbers a job's slots from 0. A docker CLI that waits for a job to finish hangs without a slot
    0.
    """
    state = "starting" if is_starting(task) else enum_name(types.TaskState, task.state, _STATE)
    status: Document = {
        "Timestamp": format_time(task.state_at),
        "State": state,
        "Message": state,
        "PortStatus": {},
    }
    if ports := published_on_node(task):
        status["PortStatus"] = {"Ports": [port_document(port) for port in ports]}
    if state == "starting" or (state == "preparing" and reason_of(task) == types.TASK_REASON_PULLING):
        status["Message"] = task.message  # progress, which clients would show as a failure in Err
    elif task.message:
        status["Err"] = with_docker_commands(task.message)
    if task.unreachable:
        status |= {"Unreachable": True, "Err": with_docker_commands(task.message)}
    # Rejected tasks have this field too, because Ansible reads it.
    if task.container_id or task.state >= types.TASK_STATE_RUNNING:
        status["ContainerStatus"] = {"ContainerID": task.container_id, "PID": 0, "ExitCode": task.exit_code}
    document = meta(task.meta) | {
        "Labels": {},
        "Spec": template_document(task.spec),
        "ServiceID": task.service_id,
        "NodeID": task.node_id,
        "Status": status,
        "DesiredState": enum_name(types.TaskState, desired_state(task), _STATE),
        "NetworksAttachments": [
            {
                "Network": {
                    "ID": attachment.network_id,
                    "Spec": {"Name": networks.get(attachment.network_id, "")},
                },
                "Addresses": [address for address in (attachment.address, attachment.address_v6) if address],
            }
            for attachment in task.attachments
        ],
    }
    slot = task.slot
    if is_job(task.spec):
        document["JobIteration"] = {"Index": task.spec_version}
        slot -= awaited and slot > 0
    return document | ({"Slot": slot} if slot else {})
