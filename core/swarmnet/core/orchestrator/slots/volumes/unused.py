"""Which unused copy a slot without a home takes, and which nodes it avoids if there is none."""

from __future__ import annotations

from collections import defaultdict
from enum import IntEnum, auto
from itertools import filterfalse

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.slots.nodes import is_lost, may_keep
from swarmnet.core.orchestrator.slots.volumes import foreign
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.homes import SlotName
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_slot
from swarmnet.core.orchestrator.slots.volumes.outcomes import (
    Blocked,
    Found,
    Fresh,
    await_choice,
    await_reports,
)
from swarmnet.core.orchestrator.slots.volumes.seeker import Seeker
from swarmnet.core.orchestrator.slots.volumes.twins import are_twins, find_twin, twin_reason


class _Match(IntEnum):
    """How likely an unused copy is to have a slot's newest data."""

    LEFT_BEHIND = auto()
    ANY = auto()
    SAME_NUMBER = auto()
    OWN = auto()


def find_unused(seeker: Seeker) -> Found | Blocked | None:
    """Return the node whose unused copies match the slot best."""
    copies = seeker.allowed(unused_copies(seeker))

    # After a recovery, a better copy may be on a node that is about to connect.
    if seeker.is_stateful and (expected := list(filterfalse(is_lost, seeker.unreported_nodes()))):
        return await_reports(seeker.slot, expected, copies)

    best = _best_matches(seeker.slot, copies)

    # Nothing records which of another program's copies it used last.
    if not seeker.is_guest and (rivals := _foreign_rivals(seeker, best)):
        return _await_foreign_choice(seeker, rivals)

    # A stateful slot waits for a container to leave its data. Others are not drawn to it.
    if not (seeker.is_stateful or seeker.is_guest):
        best = [copy for copy in best if not copy.container_beside(seeker.task.spec)]
    found = seeker.found(best, is_required=False)

    # A stateful slot does not guess between equally good nodes.
    is_ambiguous = found is not None and found.is_required and len(found.nodes) > 1
    return await_choice(seeker.slot, best) if is_ambiguous else found


def _foreign_rivals(seeker: Seeker, best: list[Copy]) -> list[Copy]:
    """Return the foreign copies if the best match is one, and several nodes have them."""
    usable = [copy for copy in best if copy.is_foreign]
    rivals = usable + [copy for copy in foreign.hidden_from(seeker) if copy.is_foreign] if usable else []
    return rivals if len({copy.node.meta.id for copy in rivals}) > 1 else []


def _await_foreign_choice(seeker: Seeker, rivals: list[Copy]) -> Blocked:
    wait = await_choice(seeker.slot, rivals)
    hidden = [copy for copy in rivals if not copy.is_visible_to(seeker.task.spec)]
    return wait._replace(reason=f"{wait.reason}; {foreign.describe_hidden(hidden)}") if hidden else wait


def unused_copies(seeker: Seeker) -> list[Copy]:
    """Return the copies that the slot could take: of a job's input, or of what a service writes."""
    read, written = seeker.read, seeker.written
    sources = (read or written) if is_job(seeker.spec) else (written or read)
    return [
        copy
        for source in sorted(sources)
        for copy in seeker.copies_of([source])
        if _is_free(seeker, copy, source)
    ]


def start_fresh(seeker: Seeker) -> Fresh:
    """Keep a stateful slot without data off the copies of its twins and its siblings."""
    avoid, advice = set[str](), ""
    for copy in seeker.allowed(seeker.copies_of(seeker.written)) if seeker.is_stateful_writer else ():
        if twin := find_twin(copy, seeker.service, seeker.slot.slot, is_resident=False):
            avoid.add(copy.node.meta.id)
            advice = advice or twin_reason(copy, seeker.service, twin)
        elif _is_due_to_sibling(seeker, copy) and not _is_in_use(seeker, copy):
            avoid.add(copy.node.meta.id)
    if unfit := _unfit_for_stack(seeker):
        advice = advice or "the services of its stack that share its volumes could not run on the other nodes"
    return Fresh(frozenset(avoid | unfit), advice)


def _unfit_for_stack(seeker: Seeker) -> set[str]:
    """Return the nodes to which the services that share the task's volumes could not follow it."""
    common = types.ServiceSpec(constraints=seeker.service.stack_file.common_constraints)
    nodes = seeker.transaction.scan(types.Node) if common.constraints and seeker.has_new_rules else []
    fit = {e.meta.id for e in nodes if not is_lost(e) and may_keep(e, common) and may_keep(e, seeker.spec)}
    return {node.meta.id for node in nodes} - fit if fit else set()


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


def _is_free(seeker: Seeker, copy: Copy, source: str) -> bool:
    if seeker.slot in copy.users:
        return True
    if _is_in_use(seeker, copy) or (copy.is_foreign and not copy.is_visible_to(seeker.task.spec)):
        return False
    # A name with the slot's number in it cannot be a sibling's.
    return depends_on_slot(source) or not _is_due_to_sibling(seeker, copy)


def _is_in_use(seeker: Seeker, copy: Copy) -> bool:
    """Report whether another slot writes to a copy, unless this slot succeeds one that shared it."""
    # A sibling keeps its copy even while it is scaled away.
    if any(slot.service == seeker.slot.service for slot in copy.writers):
        return True
    active = [writer for writer in copy.writers.values() if writer.is_active]
    if not active:
        return False

    # A renamed service goes to its former name's copy, and waits there until that is gone.
    if seeker.is_stateful and any(are_twins(seeker.service, writer.service) for writer in active):
        return False

    # A database that is in use gets a second writer only as the successor of one like it.
    is_guarded = any(writer.is_stateful for writer in active)
    return not any(
        _succeeds(seeker, user, was_stateful=was_stateful)
        for user, was_stateful in copy.users.items()
        if not is_guarded or was_stateful == seeker.is_stateful
    )


def _succeeds(seeker: Seeker, user: SlotName, *, was_stateful: bool) -> bool:
    """Report whether this slot may be a removed one under a new name."""
    if seeker.transaction.named(types.Service, user.service):
        return False
    stack = seeker.spec.labels.get(STACK_LABEL)
    is_of_stack = bool(stack) and user.service.startswith(f"{stack}_")
    return is_of_stack or (was_stateful and seeker.is_stateful)


def _is_due_to_sibling(seeker: Seeker, copy: Copy) -> bool:
    """Report whether a copy is due to another of the service's slots, by its number."""
    own_numbers = {user.slot for user in copy.users if user.service == seeker.slot.service}
    numbers = own_numbers or {user.slot for user in copy.users}
    return seeker.slot.slot not in numbers and any(0 < number <= seeker.spec.replicas for number in numbers)
