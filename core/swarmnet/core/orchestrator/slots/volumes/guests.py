"""Where a guest goes: a job or a single reader, which needs the copy that another service writes to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed, is_pinned
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_slot, name_on, slot_task, volumes_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import (
    Blocked,
    Found,
    Fresh,
    await_choice,
    await_reports,
    list_nodes,
)
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.orchestrator.slots.volumes.seeker import Seeker


def join_stateful(seeker: Seeker) -> Found | Fresh | Blocked | None:
    """Return the nodes that have all those of the task's volumes that belong to stateful services."""
    needed: list[list[Copy]] = []
    for source in local_volumes(seeker.task.spec):
        copies = _stateful_copies(seeker, source)
        if not isinstance(copies, list):
            return copies
        if copies:
            needed.append(copies)
    counts = Counter(copy.node.meta.id for copies in needed for copy in copies)
    common = [copy for copies in needed for copy in copies if counts[copy.node.meta.id] == len(needed)]
    if needed and not common:
        places = (f"{copies[0].name} is on {list_nodes(copy.node for copy in copies)}" for copies in needed)
        return Blocked(f"no node has all its volumes: {', and '.join(places)}. Use one service for each node")
    return seeker.found(common, is_required=True)


def join_writers(seeker: Seeker, copies: Iterable[Copy]) -> Found | None:
    """Return the nodes on which other services write to most of these copies."""
    used = _foremost([copy for copy in seeker.allowed(copies) if copy.writers.keys() - {seeker.slot}])
    counts = Counter(copy.node.meta.id for copy in used)
    most = max(counts.values(), default=0)
    return seeker.found([copy for copy in used if counts[copy.node.meta.id] == most], is_required=False)


def other_writers(seeker: Seeker, source: str) -> Iterator[types.Service]:
    """Yield the other services that write to one of the task's volumes, or will. Jobs do not count."""
    name = name_on(source, seeker.task, types.Node())
    for service in seeker.transaction.scan(types.Service):
        spec = service.spec
        if not spec.mounts or is_job(spec) or service.meta.id == seeker.service.meta.id:
            continue
        slots = max(spec.replicas, 1) if any(map(depends_on_slot, local_volumes(spec))) else 1
        if any(volumes_on(slot_task(service, n + 1), types.Node()).get(name) for n in range(slots)):
            yield service


def _stateful_copies(seeker: Seeker, source: str) -> list[Copy] | Fresh | Blocked:
    """Return the current copies of a volume that the constraints allow, if it is a stateful service's."""
    copies = seeker.copies_of([source])
    owned = [copy for copy in copies if copy.has_stateful_user(other_than=seeker.slot)]

    # A constraint for one node is the operator's choice of a copy.
    if is_pinned(seeker.task.spec.constraints):
        return seeker.allowed(owned)

    # A copy that a service has beats one that only a worker's record remembers.
    current = _foremost([copy for copy in owned if copy.writers] or owned)

    # The owner's first slot may yet get its copy on any node.
    if not any(copy.is_active or copy.first_slot <= 1 for copy in current):
        owners = (
            service for service in other_writers(seeker, source) if is_stateful(seeker.transaction, service)
        )
        if (owner := next(owners, None)) is not None:
            return _copies_before_first_start(seeker, owner, source, copies)

    # After a recovery, the owner may have moved to a node that has yet to say so.
    is_recovered = not all(copy.is_certain for copy in current)
    if is_recovered and (unreported := seeker.unreported_nodes()):
        return await_reports(seeker.slot, unreported, seeker.allowed(copies))

    # Only an operator can tell which of one slot's copies is the newer.
    rivals = seeker.allowed(owned if is_recovered else current)
    return await_choice(seeker.slot, rivals) if _share_a_slot(rivals) else seeker.allowed(current)


def _share_a_slot(copies: Iterable[Copy]) -> bool:
    counts = Counter(user for copy in copies for user in copy.users if user.slot)
    return any(count > 1 for count in counts.values())


def _copies_before_first_start(
    seeker: Seeker, owner: types.Service, source: str, copies: Sequence[Copy]
) -> list[Copy] | Fresh | Blocked:
    """Return where a stateful service's first slot, which has no copy of its own, will look for one."""
    is_stopped = owner.spec.mode == types.SERVICE_MODE_REPLICATED and not owner.spec.replicas
    unused = [copy for copy in copies if not (copy.is_left_behind or copy.writers)]
    if is_stopped and unused:
        return seeker.allowed(unused)
    if is_stopped and source in seeker.written:
        return _fill_for(seeker, owner, copies)
    name = name_on(source, seeker.task, types.Node())
    return Blocked(
        f"volume {name} belongs to the stateful service {owner.spec.name}, which has no node yet. Start "
        "that service, or constrain this one to a node"
    )


def _fill_for(seeker: Seeker, owner: types.Service, copies: Sequence[Copy]) -> list[Copy] | Fresh:
    """Keep a job that fills a volume off the nodes on which the stopped service could not use it."""
    constraints = () if seeker.task.spec.constraints else owner.spec.constraints
    unfit = {node.meta.id for node in seeker.transaction.scan(types.Node) if not allowed(constraints, node)}
    avoid = frozenset(copy.node.meta.id for copy in copies if copy.writers) | unfit
    advice = f"service {owner.spec.name} could not use the volume on the other nodes"
    return Fresh(avoid, advice) if avoid else []


def _foremost(copies: list[Copy]) -> list[Copy]:
    """Return the copies whose writers are not scaled away, or else those of the slot that returns first."""
    first = min((copy.first_slot for copy in copies), default=0)
    active = [copy for copy in copies if copy.is_active]
    return active or [copy for copy in copies if copy.first_slot == first]
