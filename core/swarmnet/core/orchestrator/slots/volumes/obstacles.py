"""The table of what can be wrong with a mount on a node. A task's role makes each a wait or a warning.

A check yields `Blocked` for a task that must wait for what it has found, and text for one that starts anyway.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed, is_pinned
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import is_apart, is_local_volume
from swarmnet.core.orchestrator.slots.nodes import is_lost
from swarmnet.core.orchestrator.slots.volumes import names, outcomes
from swarmnet.core.orchestrator.slots.volumes.copies import Copy, State
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, describe_unmountable, list_nodes
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.slots.volumes.renames import is_alike, is_renamed
from swarmnet.core.orchestrator.storage import accept_command
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.text.lists import first_few

ANY_NODE: Final = types.Node()
"""Stands for a node that has none of the task's data, so that only what holds everywhere applies."""
_Findings: TypeAlias = Iterator[Blocked | str]
_HAS_DATA: Final = (State.USABLE, State.REFILLED)


class _Use:
    """One mount of a pending task, as it would be on one node."""

    def __init__(self, pending: PendingTask, mount: types.Mount, node: types.Node) -> None:
        self.pending, self.slot, self.spec = pending, pending.slot, pending.task.spec
        self.mount, self.node, self.name = mount, node, names.name_on(mount.source, pending.task, node)
        self.title = self.name if mount.type == types.MOUNT_TYPE_BIND else f"volume {self.name}"
        self.is_own_volume = is_local_volume(mount) and mount.source in pending.written | pending.read
        self.copy = pending.copies.named(self.name).get(node.meta.id) if self.is_own_volume else None
        self.state = self.copy.state_for(self.spec) if self.copy else None
        self.is_resident = self.is_own_volume and self.name in pending.last_volumes(node)
        self.written = [self.copy] if self.copy and not mount.read_only else []
        """The copies whose writers concern it: its volume here, and those of its location that it reaches."""
        is_plain_volume = self.is_own_volume and not mount.volume_options
        if not (mount.read_only or is_plain_volume) and pending.is_protected(Protection.ONE_WRITER):
            self.written += self._reachable()

    def _reachable(self) -> Iterator[Copy]:
        """Yield the copies that are shared or this node's, or that a new service may have to take over."""
        location = names.location_on(self.mount, self.pending.task, self.node)
        copies = self.pending.copies.named(location).values()
        is_new = not (self.pending.task.node_id or any(self._has_written(copy) for copy in copies))
        for copy in copies:
            is_near = copy.node.meta.id == self.node.meta.id or copy.may_be_shared
            is_transient = any(record.storage == types.STORAGE_TRANSIENT for record in copy.records)
            if not is_transient and (is_near or (is_new and allowed(self.spec.constraints, copy.node))):
                yield copy

    def _has_written(self, copy: Copy) -> bool:
        return any(user.service == self.slot.service for user in copy.users)

    def views_of(self, copy: Copy) -> Iterable[Copy]:
        """Return the records that all nodes have of the same data."""
        return self.pending.copies.named(copy.name).values() if copy.may_be_shared else [copy]

    def shares_already(self, copy: Copy) -> bool:
        """Report whether the slot has used a copy before. Slots that share one keep doing so."""
        if copy is not self.copy:
            return any(map(self._has_written, self.views_of(copy)))
        return self.slot in copy.recorded.keys() - copy.left_by or (self.is_resident and not copy.recorded)

    def accept_command(self, copy: Copy) -> str:
        node_id = "NODE" if copy.node.capabilities.network_only else copy.node.meta.id
        return accept_command(task_name(*self.slot, node_id), copy.name, node_id)


def find_wait(pending: PendingTask, node: types.Node) -> Blocked | None:
    """Return the first reason why a task must not start on a node."""
    checks = [check for check, level in _TABLE if level and pending.is_protected(level)]
    return next((each for each in _findings(pending, node, checks) if isinstance(each, Blocked)), None)


def find_warnings(pending: PendingTask, node: types.Node) -> list[str]:
    """Return what is wrong with the data of a task that starts on a node."""
    found = _findings(pending, node, [check for check, _ in _TABLE])
    return list(dict.fromkeys(f"{pending.slot} {each}" for each in found if isinstance(each, str)))


def _findings(pending: PendingTask, node: types.Node, checks: Iterable[_Check]) -> _Findings:
    uses = [_Use(pending, mount, node) for mount in pending.mounts if mount.source]
    return (found for check in checks for use in uses for found in check(use))


def contested_nodes(pending: PendingTask) -> list[types.Node]:
    """Return the nodes on which another writer may be an obstacle that `ANY_NODE` has not."""
    if any(names.depends_on_node(each.source) for each in pending.mounts):
        return pending.copies.workers
    copies = pending.copies_of(pending.written)
    for location in names.locations_on(pending.task, ANY_NODE):
        for copy in pending.copies.named(location).values():
            writers = (writer.service for writer in copy.writers.values())
            if copy.removed_writers or any(is_renamed(pending.service, each) for each in writers):
                copies.append(copy)
    return [copy.node for copy in copies]


def _gone(use: _Use) -> _Findings:
    pending, copy = use.pending, use.copy
    if copy and use.state is State.GONE and not pending.task.accepts_empty:
        if use.mount.read_only and copy.has_stateful_user(other_than=use.slot):
            yield Blocked(f"{use.title} of {min(copy.users)} is gone from node {use.node.hostname}")
        elif use.written and use.is_resident and not is_job(use.spec):  # a job may be restoring it
            others = pending.allowed(pending.copies.named(use.name).values()) if use.slot.slot else []
            others = [e for e in others if not e.writers and e.state_for(use.spec) in _HAS_DATA]
            choice = f". Or {outcomes.describe_choice(use.slot, others)}" if others else ""
            reason = (
                f"{use.title} is gone from node {use.node.hostname}. Mount its disk, or restore it there. To "
                f"start with an empty one, run `{use.accept_command(copy)}`{choice}"
            )
            yield Blocked(reason, [copy, *others])
    missing = pending.homes.reports.missing.of(use.name)
    node_ids = [id_ for id_, records in missing.items() if names.is_written_by(use.spec, records)]
    if node_ids and use.is_own_volume and not (copy and copy.records):
        where = f"node {use.node.hostname}" if use.node.meta.id in node_ids else "its previous node"
        yield f"gets an empty {use.title}, because its copy is gone from {where}"


def _unfinished_restore(use: _Use) -> _Findings:
    """Keep a task that was waiting for its volume from starting on the first file that is copied back."""
    was_waiting = reason_of(use.pending.task) == types.TASK_REASON_VOLUME and not use.pending.chosen_node_id
    if was_waiting and use.written and use.state is State.REFILLED:
        command = outcomes.choose_command(task_name(*use.slot, use.node.meta.id), use.name, use.node.meta.id)
        reason = f"{use.title} on node {use.node.hostname} has new files. Once complete, run `{command}`"
        yield Blocked(reason, use.written[:1])


def _removed_writer(use: _Use) -> _Findings:
    """Wait for a removed service's task, as after `stack deploy --prune`. On a volume, the worker does."""
    for copy in (e for e in use.written if e.removed_writers and (e.may_be_shared or not is_lost(e.node))):
        # A worker can lie, so its word alone delays only services that have not used this storage.
        writers = {slot.service for each in use.views_of(copy) for slot in each.writers}
        is_believed = any(copy.removed_writers) or use.slot.service not in writers
        if is_believed and (use.pending.is_protected(Protection.STAYS) or copy.node.host_runs):
            yield outcomes.await_stop(f"a removed service's task that writes to {use.title}", copy.node)


def _sibling(use: _Use) -> _Findings:
    if use.copy and use.written and not (use.is_resident or use.shares_already(use.copy)):
        for other in (e for e in use.copy.writers if e.service == use.slot.service and e != use.slot):
            yield Blocked(
                f"{other} writes to {use.title} on node {use.node.hostname}, and stateful replicas do not "
                "share a volume. Add a node, or give each replica its own volume, such as "
                f"{use.name}-{{{{.Task.Slot}}}}"
            )


def _former_name(use: _Use) -> _Findings:
    service = use.pending.service
    for copy in (each for each in use.written if each.writers and not use.shares_already(each)):
        for slot, (other, *_) in copy.active_writers.items():
            is_same = not is_apart(use.mount, other.spec) if copy is use.copy else is_alike(service, other)
            if is_renamed(service, other) and is_same:
                yield Blocked(
                    f"{slot} writes to {use.title} on node {copy.node.hostname}, and one of the two "
                    "services seems to be the other's former name. Deploy the stack with --prune, or remove "
                    "the old service. To share the data, deploy a file that lists both"
                )


def _other_executor(use: _Use) -> _Findings:
    """Hold back any task that would miss a stateful service's data although it is on that node."""
    if not use.copy or use.state is not State.UNMOUNTABLE or use.pending.task.accepts_empty:
        return
    if any(use.copy.users.values()) and use.written and use.pending.is_protected(Protection.STATEFUL):
        yield _await_unmountable(use, [use.copy])
    elif any(use.copy.users.values()):
        yield Blocked(
            f"{use.title} on node {use.node.hostname} would be empty for image {use.spec.image}, because "
            "containers and processes have separate volumes. Use an image that runs like that of "
            f"{min(use.copy.users)}: `host` and loaded images are processes"
        )


def _unmountable(use: _Use) -> _Findings:
    """Find data that the task would miss: anywhere for a single replica or a new slot, else on this node."""
    pending, is_mountable = use.pending, use.state is not State.UNMOUNTABLE
    if not use.is_own_volume or pending.task.accepts_empty or (use.is_resident and is_mountable):
        return
    is_anywhere = use.node is ANY_NODE or pending.spec.replicas == 1
    if copies := pending.unmountable_copies(use.mount, None if is_anywhere else use.node):
        has_own = use.is_resident or (pending.home and use.name in pending.home.volumes)
        has_data = has_own or (use.copy and use.copy.records and is_mountable)
        here = pending.allowed(copy for copy in copies if use.node.meta.id in ("", copy.node.meta.id))
        if here and not has_data:
            yield _await_unmountable(use, here)
        yield f"misses data: {describe_unmountable(copies)}"


def _await_unmountable(use: _Use, copies: Sequence[Copy]) -> Blocked:
    command = use.accept_command(copies[0])
    return Blocked(f"{describe_unmountable(copies)}. To start without it, run `{command}`", copies)


def _second_writer(use: _Use) -> _Findings:
    """Wait for a container that is no task. Another service may share the volume on purpose."""
    if not (use.copy and use.written):
        return
    rivals = (slot for slot, e in use.copy.active_writers.items() if not is_apart(use.mount, e.service.spec))
    others = [str(slot) for slot in rivals if slot.service != use.slot.service]
    if container := use.copy.container_beside(use.spec):
        others.insert(0, f"container {container}")
        yield Blocked(
            f"container {container} writes to {use.title} on node {use.node.hostname}. The slot starts once "
            "that has stopped, or mounts the volume read-only"
        )
    is_prediction = not use.pending.task.meta.id
    if others and not use.is_resident and (container or is_prediction or _is_alone(use)):
        remedy = "scale that service to zero first" if is_job(use.spec) else "use another volume"
        yield (
            f"is a second writer of {use.title}, beside {first_few(others)} on node {use.node.hostname}. "
            f"Unless they can share it, mount it readonly or {remedy}"
        )


def _is_alone(use: _Use) -> bool:
    """Report whether the slot expects a copy to itself, unlike one of several ordinary replicas."""
    return bool(use.slot.slot) and (use.pending.is_stateful or use.pending.spec.replicas == 1)


def _left_behind(use: _Use) -> _Findings:
    is_expected = use.is_resident or use.pending.chosen_node_id  # it may have been restored
    if use.copy and _is_alone(use) and use.copy.is_left_behind and not is_expected:
        yield (
            f"gets the {use.title} that {min(use.copy.left_by)} left behind on node {use.node.hostname}, "
            "which lacks later writes. See `swarmnet volume ls`"
        )


def _better_copy(use: _Use) -> _Findings:
    """Warn of another node's copy: of any if a single replica gets none, and otherwise of Docker's."""
    pending, is_single = use.pending, use.pending.spec.replicas == 1
    if not (use.is_own_volume and use.slot.slot) or use.is_resident:
        return
    reported = map(pending.copies.named(use.name).get, pending.homes.reports.foreign.of(use.name))
    others = pending.allowed(copy for copy in reported if copy and copy.is_foreign and copy is not use.copy)
    if is_single and use.state not in _HAS_DATA:
        others = pending.copies_of([use.mount.source])
    nodes = list_nodes(copy.node for copy in others if copy.state_for(use.spec) in _HAS_DATA)
    if nodes and use.state not in _HAS_DATA:
        remedy = "To use that data, constrain the service to its node"
        yield f"gets an empty {use.title}, although there is one on {nodes}. {remedy}"
    elif nodes and is_single and not pending.chosen_node_id:
        remedy = "To use that, scale the service to zero, and run `swarmnet volume choose`"
        yield f"gets the {use.title} on node {use.node.hostname}, but Docker has another on {nodes}. {remedy}"


def _other_directory(use: _Use) -> _Findings:
    """Warn if the slot, or a stateful one of its number, has its data in another node's directory."""
    pending, is_bind = use.pending, use.mount.type == types.MOUNT_TYPE_BIND
    node_ids = {e.node_id for e in pending.directories if e.source == use.mount.source and e.has_files}
    is_replica = pending.spec.stateful and use.slot.slot and not is_pinned(use.spec.constraints)
    if is_bind and is_replica and not node_ids:
        copies = pending.copies.named(names.location_on(use.mount, pending.task, use.node))
        for copy in (e for e in copies.values() if not e.may_be_shared and use.node.meta.id not in copies):
            if any(is_stateful and user.slot == use.slot.slot for user, is_stateful in copy.recorded.items()):
                node_ids.add(copy.node.meta.id)
    is_copied = pending.chosen_node_id and not pending.task.accepts_empty
    if node_ids and not (use.mount.read_only or is_copied) and use.node.meta.id not in node_ids:
        yield f"gets node {use.node.hostname}'s own {use.title}, without the data in another node's"


_Check: TypeAlias = Callable[[_Use], _Findings]
_TABLE: Final[Sequence[tuple[_Check, Protection | None]]] = (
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
"""Each check, with the protection from which a task waits for it. With None, all tasks start anyway.

A task without protection is checked only if it needs one particular node.
"""
