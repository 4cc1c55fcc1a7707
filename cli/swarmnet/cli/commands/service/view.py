"""Table columns, filters and rows for services and tasks."""

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Final

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.durations import ago, rfc3339
from swarmnet.cli.output.printing import Listing, Row, labels_text, shorten
from swarmnet.cli.parsing.filters import Matcher, has_label
from swarmnet.cli.parsing.values import port_text
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.orchestrator.modes import is_job, max_concurrent, mode_name
from swarmnet.core.orchestrator.task_display import (
    desired_state,
    published_on_node,
    shown_state,
    state_name,
    task_name,
)
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.text.lists import first_few

SERVICES: Final = Listing(
    {
        "ID": "ID",
        "Name": "NAME",
        "Mode": "MODE",
        "Replicas": "REPLICAS",
        "Image": "IMAGE",
        "Ports": "PORTS",
        "Networks": "NETWORKS",
        "Labels": "LABELS",
        "CreatedAt": "CREATED AT",
    },
    shown=("ID", "Name", "Mode", "Replicas", "Image", "Ports"),
)
SERVICE_FILTERS: Final[Mapping[str, Matcher[control_pb2.ServiceView]]] = {
    "name": lambda view, text: view.service.spec.name.startswith(text),
    "id": lambda view, text: view.service.meta.id.startswith(text),
    "label": lambda view, text: has_label(view.service.spec.labels, text),
    "mode": lambda view, text: mode_name(view.service.spec) == text,
}
TASKS: Final = Listing(
    {
        "ID": "ID",
        "Name": "NAME",
        "Image": "IMAGE",
        "Node": "NODE",
        "DesiredState": "DESIRED STATE",
        "CurrentState": "CURRENT STATE",
        "Error": "ERROR",
        "Ports": "PORTS",
        "NodeID": "NODE ID",
        "Addresses": "ADDRESSES",
        "ExitCode": "EXIT CODE",
        "Hint": "HINT",
    },
    shown=("ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"),
)
TASK_FILTERS: Final[Mapping[str, Matcher[Row]]] = {
    "name": lambda row, text: row["Name"].removeprefix(HISTORY_PREFIX).startswith(text),
    "id": lambda row, text: row["ID"].startswith(text),
    "node": lambda row, text: row["Node"] == text or row["NodeID"].startswith(text),
    "desired-state": lambda row, text: row["DesiredState"].lower() == text.lower(),
}
HISTORY_PREFIX: Final = " \\_ "
_NO_HINTS: Final[Mapping[str, str]] = MappingProxyType({})
_NAMED_TASKS: Final = 3


def replicas_text(view: control_pb2.ServiceView) -> str:
    """Return the REPLICAS column: running/desired such as `2/3`, or `1/1 (2/5 completed)` for a job."""
    spec = view.service.spec
    if not is_job(spec):
        return f"{view.running}/{view.desired}"
    total = spec.replicas or view.desired + view.completed
    return f"{view.running}/{max_concurrent(spec) or view.desired} ({view.completed}/{total} completed)"


def service_row(view: control_pb2.ServiceView, *, no_trunc: bool) -> Row:
    meta, spec = view.service.meta, view.service.spec
    return {
        "ID": meta.id if no_trunc else meta.id[:SHORT_ID_LENGTH],
        "Name": spec.name,
        "Mode": mode_name(spec),
        "Replicas": replicas_text(view),
        "Image": spec.image,
        "Ports": ", ".join(port_text(port) for port in spec.endpoint.ports),
        "Networks": ",".join(spec.networks),
        "Labels": labels_text(spec.labels),
        "CreatedAt": rfc3339(meta.created_at),
    }


def task_rows(
    tasks: Iterable[types.Task], hostnames: Mapping[str, str], hints: Mapping[str, str] = _NO_HINTS
) -> list[Row]:
    """Return an untruncated row for each task, sorted by name, with a slot's former tasks indented."""
    rows: list[Row] = []
    previous = ""
    newest_first = sorted(
        tasks, key=lambda task: (not is_wanted(task), -task.meta.created_at.ToNanoseconds())
    )
    for task in sorted(
        newest_first, key=lambda task: (task.spec.name, task.slot, "" if task.slot else task.node_id)
    ):
        name = task_name(task.spec.name, task.slot, task.node_id)
        row = _task_row(task, f"{HISTORY_PREFIX}{name}" if name == previous else name, hostnames)
        rows.append({**row, "Hint": hints.get(task.meta.id, "")})
        previous = name
    return rows


def _desired(task: types.Task) -> types.TaskState.ValueType:
    """Return the desired state to display. As in docker, an ended task without a successor is Shutdown."""
    desired = desired_state(task)
    left = task.state > types.TASK_STATE_RUNNING and desired == types.TASK_STATE_RUNNING
    return types.TASK_STATE_SHUTDOWN if left else desired


def _task_row(task: types.Task, name: str, hostnames: Mapping[str, str]) -> Row:
    since = "" if task.unreachable else ago(task.state_at)  # the time is that of its last reported state
    return {
        "ID": task.meta.id,
        "Name": name,
        "Image": task.spec.image,
        "Node": hostnames.get(task.node_id, task.node_id),
        "DesiredState": state_name(_desired(task)),
        "CurrentState": f"{shown_state(task)} {since}".strip(),
        "Error": _quoted(task.message),
        "Ports": ",".join(port_text(port) for port in published_on_node(task)),
        "NodeID": task.node_id,
        "Addresses": ",".join(
            address
            for attachment in task.attachments
            for address in (attachment.address, attachment.address_v6)
            if address
        ),
        "ExitCode": str(task.exit_code),
    }


def hint_lines(rows: Iterable[Row]) -> Iterator[str]:
    """Yield one line for each distinct hint, with the tasks that it applies to, to print below the table."""
    names: dict[str, list[str]] = {}
    for row in rows:
        if row["Hint"]:
            names.setdefault(row["Hint"], []).append(row["Name"].removeprefix(HISTORY_PREFIX))
    for hint, tasks in names.items():
        yield f"{first_few(tasks, _NAMED_TASKS)}: {hint}"


def truncate_task(row: Row) -> Row:
    """Return the row with its ID and error truncated."""
    return {**row, "ID": row["ID"][:SHORT_ID_LENGTH], "Error": _quoted(shorten(row["Error"][1:-1]))}


def _quoted(message: str) -> str:
    return f'"{message}"' if message else ""
