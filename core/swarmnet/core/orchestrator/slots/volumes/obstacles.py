"""The table of what can be wrong with a mount on a node. A task's role makes each a wait or a warning."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed, is_pinned
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import is_local_volume
from swarmnet.core.orchestrator.slots.nodes import is_lost
from swarmnet.core.orchestrator.slots.volumes import names
from swarmnet.core.orchestrator.slots.volumes.copies import Copy, State
from swarmnet.core.orchestrator.slots.volumes.outcomes import (
    Blocked,
    await_stop,
    choose_command,
    describe_choice,
    list_nodes,
)
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.slots.volumes.renames import is_renamed, repository_of
from swarmnet.core.orchestrator.storage import accept_command, may_be_shared
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.text.lists import first_few

ANY_NODE: Final = types.Node()
"""Stands for a node that has none of the task's data, so that only what holds everywhere applies."""


class _Use(NamedTuple):
    """One mount of a pending task, as it would be on one node."""

    pending: PendingTask
    node: types.Node
    mount: types.Mount
    volume: str
    """Its name, if it is a volume of the node's own."""
    copy: Copy | None
    """The node's copy of that volume."""
    written: Sequence[Copy]
    """The copies whose other writers concern it: that one, and for other storage those that it may reach."""

    @property
    def state(self) -> State | None:
        return self.copy.state_for(self.pending.task.spec) if self.copy else None

    @property
    def is_resident(self) -> bool:
        """True if the slot's last task had this volume on this node."""
        return self.volume in self.pending.last_volumes(self.node)

    @property
    def title(self) -> str:
        source = names.name_on(self.mount.source, self.pending.task, self.node)
        return source if self.mount.type == types.MOUNT_TYPE_BIND else f"volume {source}"


class _Obstacle(NamedTuple):
    """What a check has found, worded for a task that waits for it, and for one that starts anyway."""

    wait: Blocked | None = None
    warning: str = ""


def find_wait(pending: PendingTask, node: types.Node) -> Blocked | None:
    """Return the first reason why a task must not start on a node."""
    uses = list(_uses(pending, node))
    checks = (
        check
        for check, level in _TABLE
        if level is Protection.NONE or (level and pending.is_protected(level))
    )
    found = (check(use) for check in checks for use in uses)
    return next((each.wait for each in found if each and each.wait), None)


def find_warnings(pending: PendingTask, node: types.Node) -> list[str]:
    """Return what is wrong with the data of a task that starts on a node."""
    uses = list(_uses(pending, node))
    found = (check(use) for check, _ in _TABLE for use in uses)
    return list(dict.fromkeys(f"{pending.slot} {each.warning}" for each in found if each and each.warning))


def contested_nodes(pending: PendingTask) -> list[types.Node]:
    """Return the nodes that may have an obstacle which `ANY_NODE` has not: a sibling's or a former name's."""
    if any(names.depends_on_node(each.source) for each in pending.mounts):
        return pending.copies.workers
    volumes, nodes = names.volumes_on(pending.task, ANY_NODE), dict[str, types.Node]()
    for name in *volumes, *names.locations_on(pending.task, ANY_NODE):
        for node_id, copy in pending.copies.named(name).items():
            writers = (writer.service for writer in copy.writers.values())
            if copy.removed_writers or any(
                name in volumes or is_renamed(pending.service, e) for e in writers
            ):
                nodes[node_id] = copy.node
    return list(nodes.values())


def _uses(pending: PendingTask, node: types.Node) -> Iterator[_Use]:
    for mount in (each for each in pending.mounts if each.source):
        is_own = is_local_volume(mount) and mount.source in pending.written | pending.read
        volume = names.name_on(mount.source, pending.task, node) if is_own else ""
        copy = pending.copies.named(volume).get(node.meta.id) if volume else None
        written = [copy] if copy and not mount.read_only else []
        is_plain = is_own and not mount.volume_options
        if not (mount.read_only or is_plain) and pending.is_protected(Protection.ONE_WRITER):
            written += _reachable(pending, mount, node)
        yield _Use(pending, node, mount, volume, copy, written)


def _reachable(pending: PendingTask, mount: types.Mount, node: types.Node) -> list[Copy]:
    """Return a mount's copies that are shared or this node's, or that a new service may want to take over."""
    copies = pending.copies.named(names.location_on(mount, pending.task, node)).values()
    is_new = not any(_has_written(pending, copy) for copy in copies) and not pending.task.node_id
    return [
        copy
        for copy in copies
        if not any(record.storage == types.STORAGE_TRANSIENT for record in copy.records)
        if copy.node.meta.id == node.meta.id
        or _may_be_shared(copy)
        or (is_new and allowed(pending.task.spec.constraints, copy.node))
    ]


def _may_be_shared(copy: Copy) -> bool:
    """Report whether other nodes may reach a location's data, as any may until its worker has examined it."""
    storage = copy.records[0].storage if copy.records else types.STORAGE_UNSPECIFIED
    return copy.name.startswith(names.LOCATION) and (may_be_shared(storage) or not storage)


def _has_written(pending: PendingTask, copy: Copy) -> bool:
    return any(user.service == pending.slot.service for user in copy.users)


def _shares_already(use: _Use, copy: Copy) -> bool:
    """Report whether the slot has used a copy before. Slots that share one keep doing so."""
    if copy is use.copy:
        is_recorded = use.pending.slot in copy.recorded.keys() - copy.left_by
        return is_recorded or (use.is_resident and not copy.recorded)
    return any(_has_written(use.pending, each) for each in _views_of(use, copy))


def _views_of(use: _Use, copy: Copy) -> Iterable[Copy]:
    """Return the records that all nodes have of the same data."""
    return use.pending.copies.named(copy.name).values() if _may_be_shared(copy) else [copy]


def _accept(use: _Use, copy: Copy) -> str:
    node_id = "NODE" if copy.node.capabilities.network_only else copy.node.meta.id
    return accept_command(task_name(*use.pending.slot, node_id), copy.name, node_id)


def _gone(use: _Use) -> _Obstacle | None:
    pending, copy, wait = use.pending, use.copy, None
    if copy and use.state is State.GONE and not pending.task.accepts_empty:
        if use.mount.read_only and copy.has_stateful_user(other_than=pending.slot):
            wait = Blocked(f"volume {copy.name} of {min(copy.users)} is gone from node {copy.node.hostname}")
        elif use.written and use.is_resident and not is_job(pending.spec):  # a job may be restoring it
            others = pending.allowed(pending.copies.named(copy.name).values()) if pending.slot.slot else []
            others = [e for e in others if not e.writers and e.state_for(pending.task.spec) is State.USABLE]
            reason = (
                f"volume {copy.name} is gone from node {copy.node.hostname}. Mount its disk, or restore it "
                f"there. To start with an empty one, run `{_accept(use, copy)}`"
            )
            wait = Blocked(
                f"{reason}. Or {describe_choice(pending.slot, others)}" if others else reason, [copy, *others]
            )
    missing = {} if copy and copy.records else pending.homes.reports.missing.of(use.volume)
    if node_ids := [id_ for id_, records in missing.items() if names.is_written_by(pending.spec, records)]:
        where = f"node {use.node.hostname}" if use.node.meta.id in node_ids else "its previous node"
        return _Obstacle(wait, f"gets an empty volume {use.volume}, because its copy is gone from {where}")
    return _Obstacle(wait)


def _unfinished_restore(use: _Use) -> _Obstacle | None:
    """Keep a task that was waiting for its volume from starting on the first file that is copied back."""
    pending, node = use.pending, use.node
    was_waiting = reason_of(pending.task) == types.TASK_REASON_VOLUME and not pending.chosen_node_id
    if not (was_waiting and use.copy and use.written and use.state is State.REFILLED):
        return None
    command = choose_command(task_name(*pending.slot, node.meta.id), use.volume, node.meta.id)
    reason = f"volume {use.volume} on node {node.hostname} has new files. Once complete, run `{command}`"
    return _Obstacle(Blocked(reason, [use.copy]))


def _removed_writer(use: _Use) -> _Obstacle | None:
    """Wait for a removed service's task, as after `stack deploy --prune`. On a volume, the worker does."""
    for copy in (e for e in use.written if e.removed_writers and (_may_be_shared(e) or not is_lost(e.node))):
        # A worker can lie, so its word alone delays only services that have not used this storage.
        writers = (slot for each in _views_of(use, copy) for slot in each.writers)
        is_known = any(copy.removed_writers) or all(e.service != use.pending.slot.service for e in writers)
        if is_known and (use.pending.is_protected(Protection.STAYS) or copy.node.host_runs):
            return _Obstacle(await_stop(f"a removed service's task that writes to {use.title}", copy.node))
    return None


def _sibling(use: _Use) -> _Obstacle | None:
    own, copy = use.pending.slot, use.copy
    if copy is None or not use.written or use.is_resident or _shares_already(use, copy):
        return None
    if (other := next((e for e in copy.writers if e.service == own.service and e != own), None)) is None:
        return None
    reason = (
        f"{other} writes to {use.title} on node {copy.node.hostname}, and stateful replicas do not share a "
        f"volume. Add a node, or give each replica its own volume, such as {copy.name}-{{{{.Task.Slot}}}}"
    )
    return _Obstacle(Blocked(reason))


def _former_name(use: _Use) -> _Obstacle | None:
    service = use.pending.service
    for copy in (each for each in use.written if each.writers and not _shares_already(use, each)):
        for other, writer in copy.active_writers.items():
            if is_renamed(service, writer.service) and (
                copy is use.copy or _are_alike(service, writer.service)
            ):
                reason = (
                    f"{other} writes to {use.title} on node {copy.node.hostname}, and one of the two "
                    "services seems to be the other's former name. Deploy the stack with --prune, or remove "
                    "the old service. To share the data, deploy a file that lists both"
                )
                return _Obstacle(Blocked(reason))
    return None


def _are_alike(*services: types.Service) -> bool:
    """Tell a rename from unrelated programs with one mount in common, such as a directory for backups."""
    one, other = (names.locations_on(names.slot_task(each, 1), ANY_NODE).keys() for each in services)
    return one == other or len({repository_of(each.spec) for each in services}) == 1


def _other_executor(use: _Use) -> _Obstacle | None:
    """Hold back any task that would miss a stateful service's data although it is on that node."""
    copy, pending = use.copy, use.pending
    if (
        not (copy and use.state is State.UNMOUNTABLE and any(copy.users.values()))
        or pending.task.accepts_empty
    ):
        return None
    if use.written and pending.is_protected(Protection.STATEFUL):
        return _Obstacle(_await_unmountable(use, [copy]))
    reason = (
        f"volume {copy.name} on node {copy.node.hostname} would be empty for image "
        f"{pending.task.spec.image}, because containers and processes have separate volumes. Use an image "
        f"that runs like that of {min(copy.users)}: `host` and loaded images are processes"
    )
    return _Obstacle(Blocked(reason))


def _unmountable(use: _Use) -> _Obstacle | None:
    """Find data that the task would miss: anywhere for a single replica or a new slot, else on this node."""
    pending, is_mountable = use.pending, use.state is not State.UNMOUNTABLE
    if (
        not use.volume
        or use.mount.volume_options
        or pending.task.accepts_empty
        or (use.is_resident and is_mountable)
    ):
        return None
    is_anywhere = use.node is ANY_NODE or pending.spec.replicas == 1
    if not (copies := unmountable_copies(pending, use.mount.source, None if is_anywhere else use.node)):
        return None
    has_data = use.volume in (pending.home.volumes if pending.home else pending.last_volumes(use.node))
    has_data |= bool(use.copy and use.copy.records and is_mountable)
    here = [] if has_data else pending.allowed(e for e in copies if use.node.meta.id in ("", e.node.meta.id))
    return _Obstacle(
        _await_unmountable(use, here) if here else None, f"misses data: {describe_unmountable(copies)}"
    )


def _await_unmountable(use: _Use, copies: Sequence[Copy]) -> Blocked:
    return Blocked(
        f"{describe_unmountable(copies)}. To start without it, run `{_accept(use, copies[0])}`", copies
    )


def unmountable_copies(pending: PendingTask, source: str, node: types.Node | None) -> list[Copy]:
    """Return the copies, on a node or with None on any, that may have data which a task could not mount."""
    task, nodes = pending.task, pending.copies.workers if node is None else [node]
    here = pending.copies.named(names.name_on(source, task, node)).get(node.meta.id) if node else None
    copies = pending.copies_of([source]) if node is None else [here]
    found = [*filter(None, copies), *pending.copies.out_of_reach(source, task, nodes)]
    if not (found := [copy for copy in found if not copy.is_mountable_by(task.spec)]):
        return []
    # A service that has data under another executor has only the name in common with these.
    executors = {record.docker for copy in found for record in copy.records}
    records = [record for copy in pending.copies_of([source]) for record in (*copy.records, *copy.missing)]
    if names.is_written_by(task.spec, [each for each in records if executors != {each.docker}]):
        return [copy for copy in found if names.is_written_by(task.spec, copy.records)]
    return found


def describe_unmountable(copies: Sequence[Copy]) -> str:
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


def _second_writer(use: _Use) -> _Obstacle | None:
    """Wait for a container that is no task. Another service may share the volume on purpose."""
    pending, copy, wait, others = use.pending, use.copy, None, list[str]()
    if copy is None or not use.written:
        return None
    if container := copy.container_beside(pending.task.spec):
        others.append(f"container {container}")
        wait = Blocked(
            f"container {container} writes to volume {copy.name} on node {copy.node.hostname}. The slot "
            "starts once that has stopped, or mounts the volume read-only"
        )
    if container or _is_alone_on_its_copy(pending) or not pending.task.meta.id:
        others += (str(slot) for slot in copy.active_writers if slot.service != pending.slot.service)
    remedy = "scale that service to zero first" if is_job(pending.spec) else "use another volume"
    warning = (
        f"is a second writer of volume {copy.name}, beside {first_few(others)} on node {copy.node.hostname}. "
        f"Unless they can share it, mount it readonly or {remedy}"
    )
    return _Obstacle(wait, warning if others and not use.is_resident else "")


def _is_alone_on_its_copy(pending: PendingTask) -> bool:
    return bool(pending.slot.slot) and (pending.is_stateful or pending.spec.replicas == 1)


def _left_behind(use: _Use) -> _Obstacle | None:
    if not (use.copy and _is_alone_on_its_copy(use.pending) and use.copy.is_left_behind) or use.is_resident:
        return None
    return _Obstacle(
        warning=f"gets the volume {use.volume} that {min(use.copy.left_by)} left behind on node "
        f"{use.node.hostname}, which lacks later writes. See `swarmnet volume ls`"
    )


def _better_copy(use: _Use) -> _Obstacle | None:
    """Warn of another node's copy: of any if a single replica gets none, and otherwise of Docker's."""
    pending, spec, is_single = use.pending, use.pending.task.spec, use.pending.spec.replicas == 1
    if not (use.volume and pending.slot.slot) or use.is_resident:
        return None
    has_copy = use.state in (State.USABLE, State.REFILLED)
    if is_single and not has_copy:
        others = pending.copies_of([use.mount.source])
    else:
        reported = map(pending.copies.named(use.volume).get, pending.homes.reports.foreign.of(use.volume))
        others = pending.allowed(e for e in reported if e and e.is_foreign and e is not use.copy)
    nodes = list_nodes(e.node for e in others if e.state_for(spec) in (State.USABLE, State.REFILLED))
    if nodes and not has_copy:
        remedy = "To use that data, constrain the service to its node"
        return _Obstacle(
            warning=f"gets an empty volume {use.volume}, although there is one on {nodes}. {remedy}"
        )
    if nodes and is_single and not pending.chosen_node_id:
        return _Obstacle(
            warning=f"gets the volume {use.volume} on node {use.node.hostname}, but Docker has another on "
            f"{nodes}. To use that, scale the service to zero, and run `swarmnet volume choose`"
        )
    return None


def _other_directory(use: _Use) -> _Obstacle | None:
    """Warn if the slot, or a stateful one of its number, has its data in another node's directory."""
    pending, node_id = use.pending, use.node.meta.id
    node_ids = {
        each.node_id for each in pending.directories if each.source == use.mount.source and each.has_files
    }
    is_bind = use.mount.type == types.MOUNT_TYPE_BIND and not use.mount.read_only
    if (
        not pending.directories
        and is_bind
        and pending.is_stateful
        and not is_pinned(pending.spec.constraints)
    ):
        copies = pending.copies.named(names.location_on(use.mount, pending.task, use.node))
        own = (e for e in copies.values() if not _may_be_shared(e) and node_id not in copies)
        node_ids = {
            e.node.meta.id
            for e in own
            if any(0 < u.slot == pending.slot.slot and s for u, s in e.recorded.items())
        }
    if not node_ids or node_id in node_ids or not node_id:
        return None
    return _Obstacle(
        warning=f"gets node {use.node.hostname}'s own {use.title}, without the data in another node's"
    )


_TABLE: Final[Sequence[tuple[Callable[[_Use], _Obstacle | None], Protection | None]]] = (
    (_gone, Protection.NONE),
    (_unfinished_restore, Protection.STATEFUL),
    (_removed_writer, Protection.ONE_WRITER),
    (_sibling, Protection.STATEFUL),
    (_former_name, Protection.STAYS),
    (_other_executor, Protection.NONE),
    (_unmountable, Protection.STATEFUL),
    (_second_writer, Protection.STATEFUL),
    (_left_behind, None),
    (_better_copy, None),
    (_other_directory, None),
)
"""Each check, with the protection from which a task waits for it. With None, no task does.

An unprotected task is checked only if it must go to one node. Otherwise it starts with the warning.
"""
