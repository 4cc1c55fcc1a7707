"""Where a task goes that needs another service's copy: a job, a single reader, or a member of one stack."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.constraints import allowed, is_pinned
from swarmnet.core.orchestrator.modes import is_job, is_scaled_to_zero, is_single
from swarmnet.core.orchestrator.mounts import local_volumes, subpath_volumes
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_slot, name_on, slot_task, volumes_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, Found, await_choice, list_nodes
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful


def follow(pending: PendingTask) -> Found | Blocked | None:
    """Return the nodes that have all the task's volumes of stateful services, or else most of the others."""
    needed: list[list[Copy]] = []
    for source in local_volumes(pending.task.spec):
        if not isinstance(copies := _stateful_copies(pending, source), list):
            return copies
        needed += [copies] if copies else []
    counts = Counter(copy.node.meta.id for copies in needed for copy in copies)
    common = [copy for copies in needed for copy in copies if counts[copy.node.meta.id] == len(needed)]
    if needed and not common:
        places = (f"{copies[0].name} is on {list_nodes(copy.node for copy in copies)}" for copies in needed)
        return Blocked(f"no node has all its volumes: {', and '.join(places)}. Use one service for each node")
    return pending.found(common, is_required=True) or _join(pending, pending.copies.of(pending.task))


def join_stack(pending: PendingTask) -> Found | None:
    """Return where the stack's other single replicas use the task's volumes, or those that go with them."""
    if not ((stack := pending.spec.labels.get(STACK_LABEL)) and pending.has_new_rules):
        return None

    def is_stacks(copy: Copy) -> bool:
        specs = (writer.service.spec for writer in copy.writers.values())
        return any(spec.replicas <= 1 and spec.labels.get(STACK_LABEL) == stack for spec in specs)

    own = pending.copies.of(pending.task)
    common = pending.copies_of(pending.service.stack_file.common_volumes)
    return _join(pending, filter(is_stacks, own)) or _join(pending, filter(is_stacks, common))


def join_for_input(pending: PendingTask) -> Found | None:
    """Return where a new single replica finds its subpaths, or else its input without sharing its output."""
    copies = pending.copies_of(pending.read) if is_single(pending.spec) and not pending.spec.stateful else []
    free = (copy for copy in copies if not any(pending.copies.on(pending.task, copy.node, written=True)))
    return _join(pending, pending.copies_of(subpath_volumes(pending.task.spec))) or _join(pending, free)


def other_writers(pending: PendingTask, source: str) -> Iterator[types.Service]:
    """Yield the other services that write to one of the task's volumes, or will. Jobs do not count."""
    name = name_on(source, pending.task, types.Node())
    for service in pending.transaction.scan(types.Service):
        spec = service.spec
        if not spec.mounts or is_job(spec) or service.meta.id == pending.service.meta.id:
            continue
        slots = max(spec.replicas, 1) if any(map(depends_on_slot, local_volumes(spec))) else 1
        if any(volumes_on(slot_task(service, n + 1), types.Node()).get(name) for n in range(slots)):
            yield service


def _join(pending: PendingTask, copies: Iterable[Copy]) -> Found | None:
    """Return the nodes on which other services write to most of these copies."""
    used = _in_use_first([copy for copy in pending.allowed(copies) if copy.writers.keys() - {pending.slot}])
    counts = Counter(copy.node.meta.id for copy in used)
    return pending.found(copy for copy in used if counts[copy.node.meta.id] == max(counts.values()))


def _stateful_copies(pending: PendingTask, source: str) -> list[Copy] | Found | Blocked:
    """Return the current copies of a volume that the constraints allow, if it is a stateful service's."""
    copies = pending.copies_of([source])
    owned = [copy for copy in copies if copy.has_stateful_user(other_than=pending.slot)]

    # A constraint for one node is the operator's choice of a copy.
    if is_pinned(pending.task.spec.constraints):
        return pending.allowed(owned)

    # A copy that a service has beats one that only a worker's record remembers.
    current = _in_use_first([copy for copy in owned if copy.writers] or owned)

    # The owner's first slot may yet get its copy on any node.
    if not any(copy.active_writers or _first_slot(copy) <= 1 for copy in current):
        for owner in other_writers(pending, source):
            if is_stateful(pending.transaction, owner):
                return _copies_before_first_start(pending, owner, source, copies)

    # After a recovery, only an operator can tell which of one slot's copies is the newer.
    is_certain = all(writer.is_certain for copy in current for writer in copy.writers.values())
    candidates = pending.allowed(current if is_certain else owned)
    counts = Counter(user for copy in candidates for user in copy.users if user.slot)
    is_ambiguous = any(count > 1 for count in counts.values())
    return await_choice(pending.slot, candidates) if is_ambiguous else pending.allowed(current)


def _copies_before_first_start(
    pending: PendingTask, owner: types.Service, source: str, copies: Sequence[Copy]
) -> list[Copy] | Found | Blocked:
    """Return where a stateful service's first slot, which has no copy of its own, will look for one."""
    is_stopped = is_scaled_to_zero(owner.spec) or source in subpath_volumes(owner.spec)  # a job may create it
    if is_stopped and (unused := [copy for copy in copies if not (copy.is_left_behind or copy.writers)]):
        return pending.allowed(unused)
    if not (is_stopped and source in pending.written):
        return Blocked(
            f"volume {name_on(source, pending.task, types.Node())} belongs to the stateful service "
            f"{owner.spec.name}, which has no node yet. Start that service, or constrain this one to a node"
        )
    # A job that fills the volume keeps off the nodes on which the stopped service could not use it.
    constraints = () if pending.task.spec.constraints else owner.spec.constraints
    unfit = {node.meta.id for node in pending.copies.workers if not allowed(constraints, node)}
    avoid = frozenset(copy.node.meta.id for copy in copies if copy.writers) | unfit
    advice = f"service {owner.spec.name} could not use the volume on the other nodes"
    return Found(avoid=avoid, advice=advice) if avoid else []


def _in_use_first(copies: list[Copy]) -> list[Copy]:
    """Prefer copies in use. If their service is scaled to zero, take its lowest slot's."""
    first = min(map(_first_slot, copies), default=0)
    return [e for e in copies if e.active_writers] or [e for e in copies if _first_slot(e) == first]


def _first_slot(copy: Copy) -> int:
    return min(user.slot for user in copy.users or copy.writers)
