"""Data that other programs have made, or that only the other executor could mount."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import local_mounts
from swarmnet.core.orchestrator.slots.volumes.copies import Copies, Copy
from swarmnet.core.orchestrator.slots.volumes.names import name_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, list_nodes
from swarmnet.core.orchestrator.slots.volumes.seeker import Seeker
from swarmnet.core.orchestrator.storage import accept_command
from swarmnet.core.orchestrator.task_display import task_name


def hidden_copies(copies: Copies, task: types.Task, node: types.Node | None = None) -> Iterator[Copy]:
    """Yield the copies that may have a task's data, and that it could not mount even on their node.

    `node` limits them to that node's.
    """
    for source in sorted({each.source for each in local_mounts(task.spec) if not each.volume_options}):
        if node is None:
            found = [*copies.of_source(source, task), *copies.out_of_reach(source, task, None)]
        else:
            here = copies.named(name_on(source, task, node)).get(node.meta.id)
            found = [*filter(None, [here]), *copies.out_of_reach(source, task, [node.meta.id])]
        hidden = [copy for copy in found if not copy.is_visible_to(task.spec)]
        # A service that has data of its own has only the name in common with the others.
        if hidden and any(_has_own_data(task.spec, copy, hidden) for copy in copies.of_source(source, task)):
            hidden = [copy for copy in hidden if _is_written_by(task.spec, copy.records)]
        yield from hidden


def _has_own_data(spec: types.ServiceSpec, copy: Copy, hidden: Sequence[Copy]) -> bool:
    """Report whether a service keeps data in a copy of another executor than the hidden ones."""
    executors = {record.docker for each in hidden for record in each.records}
    return _is_written_by(spec, [e for e in (*copy.records, *copy.missing) if executors != {e.docker}])


def _is_written_by(spec: types.ServiceSpec, records: Sequence[types.VolumeCopy]) -> bool:
    return any(user.service == spec.name for record in records for user in record.users)


def hidden_from(seeker: Seeker, node: types.Node | None = None) -> list[Copy]:
    """Return the hidden copies of volumes that are new to a slot, on the nodes that its constraints allow."""
    used = seeker.home.volumes if seeker.home else ()
    return [e for e in seeker.allowed(hidden_copies(seeker.copies, seeker.task, node)) if e.name not in used]


def describe_hidden(copies: Sequence[Copy]) -> str:
    """Say why a task cannot mount the first copy and those like it, and how to change that."""
    first = copies[0]
    alike = (e for e in copies if (e.name, e.is_out_of_reach) == (first.name, first.is_out_of_reach))
    subject = f"volume {first.name} on node {list_nodes(each.node for each in alike)}"
    if first.is_out_of_reach:
        return f"{subject} is in a Docker engine that runs no tasks. To use it, give the worker --docker-host"
    return (
        f"{subject} is the other executor's: containers and processes have separate volumes. To use it, "
        "change the image: `host` and loaded images run as processes, and others in Docker"
    )


def await_hidden(seeker: Seeker, copies: Sequence[Copy]) -> Blocked:
    """Return the wait of a stateful slot that would start without the data in these copies."""
    first = copies[0]
    node_id = "NODE" if first.node.capabilities.network_only else first.node.meta.id
    command = accept_command(task_name(*seeker.slot, node_id), first.name, node_id)
    return Blocked(f"{describe_hidden(copies)}. To start without it, run `{command}`", copies)


def await_container(copy: Copy, container: str) -> Blocked:
    return Blocked(
        f"container {container} writes to volume {copy.name} on node {copy.node.hostname}. The slot starts "
        "once that has stopped, or mounts the volume read-only"
    )
