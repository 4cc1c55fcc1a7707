"""Which unused copy a slot without a home takes, and which nodes it avoids if there is none."""

from collections import defaultdict
from enum import IntEnum, auto

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_mounts
from swarmnet.core.orchestrator.slots.nodes import is_lost, may_keep
from swarmnet.core.orchestrator.slots.volumes import outcomes
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import SlotName, depends_on_slot
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, Found, await_choice
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.slots.volumes.renames import is_of_stack, is_renamed


class _Match(IntEnum):
    """How likely an unused copy is to have a slot's newest data."""

    LEFT_BEHIND = auto()
    ANY = auto()
    SAME_NUMBER = auto()
    OWN = auto()


def unused_copies(pending: PendingTask) -> list[Copy]:
    """Return the copies that the slot could take: of a job's input, or of what a service writes."""
    read, written = pending.read, pending.written
    sources = sorted((read or written) if is_job(pending.spec) else (written or read))
    return [copy for each in sources for copy in pending.copies_of([each]) if _is_free(pending, copy, each)]


def find_best(pending: PendingTask, copies: list[Copy]) -> Found | Blocked | None:
    """Return the node whose unused copies match the slot best."""
    best = _best_matches(pending.slot, copies)

    # Nothing records which of another program's copies it used last.
    if not pending.is_follower and (foreign := [copy for copy in best if copy.is_foreign]):
        others = [e for m in local_mounts(pending.task.spec) for e in pending.unmountable_copies(m, None)]
        others = pending.allowed(copy for copy in others if copy.is_foreign)
        if len({copy.node.meta.id for copy in foreign + others}) > 1:
            wait = await_choice(pending.slot, foreign + others)
            why = f"; {outcomes.describe_unmountable(others)}" if others else ""
            return wait._replace(reason=wait.reason + why)

    # A stateful slot waits for a container to leave its data. Others are not drawn to it.
    if not (pending.is_stateful or pending.is_follower):
        best = [copy for copy in best if not copy.container_beside(pending.task.spec)]
    found = pending.found(best)

    # A stateful slot does not guess between equally good nodes.
    return await_choice(pending.slot, best) if found and found.is_required and found.nodes[1:] else found


def start_fresh(pending: PendingTask) -> Found:
    """Keep a slot without data off its siblings' copies, and off nodes that its stack could not use."""
    copies = pending.copies_of(pending.written) if pending.is_protected(Protection.STATEFUL) else []
    avoid = {e.node.meta.id for e in copies if _is_due_to_sibling(pending, e) and not _is_in_use(pending, e)}
    common = types.ServiceSpec(constraints=pending.service.stack_file.common_constraints)
    nodes = pending.copies.workers if common.constraints and pending.has_new_rules else []
    fit = {e.meta.id for e in nodes if not is_lost(e) and may_keep(e, common) and may_keep(e, pending.spec)}
    unfit = {node.meta.id for node in nodes if fit and node.meta.id not in fit}
    advice = "the services of its stack that share its volumes could not run on the other nodes"
    return Found(avoid=frozenset(avoid | unfit), advice=advice if unfit else "")


def _best_matches(slot: SlotName, copies: list[Copy]) -> list[Copy]:
    """Return the copies of the nodes with the best match. Their further copies break a tie."""
    matches = defaultdict[str, list[_Match]](list)
    for copy in copies:
        matches[copy.node.meta.id].append(_match(slot, copy))
    ranks = {node_id: sorted(found, reverse=True) for node_id, found in matches.items()}
    highest = max(ranks.values(), default=None)
    return [copy for copy in copies if ranks[copy.node.meta.id] == highest]


def _match(slot: SlotName, copy: Copy) -> _Match:
    if slot in copy.users:
        return _Match.OWN
    if any(user.slot == slot.slot for user in copy.users):
        return _Match.SAME_NUMBER
    return _Match.LEFT_BEHIND if copy.is_left_behind else _Match.ANY


def _is_free(pending: PendingTask, copy: Copy, source: str) -> bool:
    if pending.slot in copy.users:
        return True
    if _is_in_use(pending, copy) or (copy.is_foreign and not copy.is_mountable_by(pending.task.spec)):
        return False
    # A name with the slot's number in it cannot be a sibling's.
    return depends_on_slot(source) or not _is_due_to_sibling(pending, copy)


def _is_in_use(pending: PendingTask, copy: Copy) -> bool:
    """Report whether another slot writes to a copy, unless this slot succeeds one that shared it."""
    # A sibling keeps its copy even while it is scaled away.
    if any(slot.service == pending.slot.service for slot in copy.writers):
        return True

    # A renamed service goes to its former name's copy, and waits there until that is gone.
    active = copy.active_writers.values()
    if not active or (pending.is_stateful and any(is_renamed(pending.service, e.service) for e in active)):
        return False

    # A database that is in use gets a second writer only as the successor of a removed one like it.
    is_guarded = any(writer.is_stateful for writer in active)
    return not any(
        is_of_stack(pending.spec, user.service) or (was_stateful and pending.is_stateful)
        for user, was_stateful in copy.users.items()
        if not pending.transaction.named(types.Service, user.service)
        if not is_guarded or was_stateful == pending.is_stateful
    )


def _is_due_to_sibling(pending: PendingTask, copy: Copy) -> bool:
    """Report whether a copy is due to another of the service's slots, by its number."""
    own_numbers = {user.slot for user in copy.users if user.service == pending.slot.service}
    numbers = own_numbers or {user.slot for user in copy.users}
    return pending.slot.slot not in numbers and any(0 < each <= pending.spec.replicas for each in numbers)
