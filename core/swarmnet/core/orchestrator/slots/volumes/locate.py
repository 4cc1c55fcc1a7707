"""The search for the copy that a slot's next task should use. docs/volume-reference.md states the rules."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_single
from swarmnet.core.orchestrator.slots.machine import remedy_for
from swarmnet.core.orchestrator.slots.volumes import followers, outcomes, unused
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_node, name_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, Found, list_nodes, moving_advice
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.recovery import moved_to
from swarmnet.core.orchestrator.task_reasons import reason_of


def locate(pending: PendingTask) -> Found | Blocked:
    """Return where a pending task finds its data, or why nobody can tell."""
    # A global slot, or an operator's choice, leaves nothing to search for.
    if given := pending.transaction.peek(types.Node, pending.task.node_id or pending.chosen_node_id):
        return Found([given], is_required=True)
    if pending.has_lost_its_node:
        return _find_after_removal(pending)
    has_run = pending.homes.directories.home(pending.task).node_id
    if pending.directories and (not pending.written or (has_run and not pending.uses_last_volumes)):
        return _find_directories(pending)
    found = _find_volumes(pending) if pending.written or pending.read else Found()
    return found or unused.start_fresh(pending)


def data_only_on(pending: PendingTask, node: types.Node) -> list[str]:
    """Return the volumes or directories of a protected slot whose current copy only this node has."""
    if isinstance(found := locate(pending), Found):
        nodes = list(found.nodes)
    else:  # any of the copies among which it cannot decide may be the current one
        nodes = [copy.node for copy in found.choices or () if pending.slot in copy.users]
        nodes += filter(None, [pending.home_node])
    others = (copy for copy in unused.unused_copies(pending) if copy.node.meta.id != node.meta.id)
    if all(e.meta.id != node.meta.id for e in nodes) or any(_is_current(pending, copy) for copy in others):
        return []
    volumes = [copy.name for copy in pending.copies.on(pending.task, node, written=True)]
    return volumes or [e.source for e in pending.directories if e.has_files and e.node_id == node.meta.id]


def _find_volumes(pending: PendingTask) -> Found | Blocked | None:
    home = pending.home_node
    at_home = Found([home], pending.is_stateful) if home is not None else None
    if not pending.seeks_copies:
        return at_home

    # A follower goes to the service whose data it needs, even away from its own home.
    if pending.is_follower and (joined := followers.follow(pending)):
        return joined

    # An existing slot returns to its copy, unless it may have moved on before a recovery.
    if home is not None and pending.uses_last_volumes:
        is_certain = pending.is_follower or not pending.may_have_moved
        return at_home if is_certain else _find_after_recovery(pending, home)

    # The tasks of a parallel job would all crowd onto one unused copy.
    if pending.spec.replicas > 1 and not pending.is_stateful:
        return at_home

    # Data that an earlier service has left comes before the copy that the rest of the stack uses.
    copies = pending.allowed(unused.unused_copies(pending))
    may_join = is_single(pending.spec) and not any(copy.users for copy in copies)
    joined = followers.join_stack(pending) if may_join else None
    return joined or unused.find_best(pending, copies) or at_home or followers.join_for_input(pending)


def _find_after_recovery(pending: PendingTask, home: types.Node) -> Found | Blocked:
    """Return where a slot belongs that its recovered home was not running."""
    if (node := moved_to(pending, home)) is not None:
        return Found([node], pending.is_stateful)
    # It is stopped, and nothing says which of several copies it used last.
    copies = unused.unused_copies(pending)
    if pending.is_stateful and any(copy.node.meta.id != home.meta.id for copy in copies):
        return outcomes.await_choice(pending.slot, copies)
    return Found([home], pending.is_stateful)


def _find_after_removal(pending: PendingTask) -> Found | Blocked:
    """Return where a slot continues whose node was removed: on its host's new entry, or a restored copy."""
    copies = pending.allowed(unused.unused_copies(pending))
    current = [copy for copy in copies if _is_current(pending, copy)]

    # Only a scale to zero and back says that a restore is complete.
    was_stopped = all(each.meta.id == pending.task.meta.id for each in pending.in_slot)
    if not current and was_stopped and reason_of(pending.task) != types.TASK_REASON_VOLUME:
        current = [copy for copy in copies if not (copy.users or copy.left_by or copy.is_foreign)]
    if len({copy.node.meta.id for copy in current}) == 1:
        return Found([current[0].node], is_required=True)
    source = min(pending.written)
    name = "VOLUME" if depends_on_node(source) else name_on(source, pending.task, types.Node())
    others = f", and the copies on {list_nodes(e.node for e in copies)} may be older" if copies else ""
    reason = f"the node that had volume {name} was removed{others}"
    return Blocked(f"{reason}. {moving_advice(pending.slot, name)}", copies)


def _is_current(pending: PendingTask, copy: Copy) -> bool:
    """Report whether a copy away from home has a slot's newest data. A recovery forgets which were left."""
    ran_at_recovery = pending.may_have_moved and copy.name in copy.node.recovered_in_use
    is_credible = ran_at_recovery or not copy.node.HasField("recovered_at")
    return pending.slot in copy.users and is_credible and copy.node != pending.home_node


def _find_directories(pending: PendingTask) -> Found:
    """Keep a single replica on the host whose directories it wrote to, or else try the others in turn."""
    node_ids = sorted({each.node_id for each in pending.directories})
    nodes = list(filter(None, (pending.transaction.peek(types.Node, id_) for id_ in node_ids)))
    if (source := next((each.source for each in pending.directories if each.has_files), None)) is None:
        return Found(nodes)
    known = pending.homes.directories
    avoid = {*known.home(pending.task).left_node_ids, *known.rejected.get(pending.task.service_id, ())}
    where = f"node {list_nodes(nodes)}. {remedy_for(nodes[0])}" if nodes else "a node that was removed"
    advice = f"its files in {source} are on {where}. {moving_advice(pending.slot, source)}"
    return Found(nodes, avoid=frozenset(avoid.difference(node_ids)), advice=advice)
