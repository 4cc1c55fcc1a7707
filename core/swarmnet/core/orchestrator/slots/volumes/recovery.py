"""The gate after a recovery: a slot may have moved since the state was saved, and only workers know that."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import is_pinned
from swarmnet.core.orchestrator.slots.nodes import is_lost
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, await_reports, await_stop
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.slots.volumes.unused import unused_copies
from swarmnet.core.orchestrator.storage import writable_mounts
from swarmnet.core.text.timestamps import seconds


def await_recovery(pending: PendingTask) -> Blocked | None:
    """Return why a task must wait until more is known about the time before a recovery."""
    if not pending.slot.slot or not (pending.seeks_copies or pending.directories):
        return None

    # The slot's previous task may be newer than the recovered state.
    is_guarded, slot = pending.is_protected(Protection.STAYS), (pending.task.service_id, pending.slot.slot)
    recovered = ((node, running) for node in pending.copies.workers for running in node.recovered_running)
    found = [(node, e) for node, e in recovered if (e.service_id, e.slot) == slot] if is_guarded else []
    for node, running in found:
        if any(each.task_id == running.task_id for each in pending.copies.unlisted(node)):
            return await_stop("its previous task", node)

    unreported = [node for node in pending.copies.workers if node.volumes_awaited]
    if not unreported or pending.chosen_node_id:
        return None
    if _follows_doubtful_copy(pending):
        copies = pending.allowed(pending.copies.of(pending.task))
    elif _is_in_doubt(pending, was_running=bool(found)):
        unreported = [node for node in unreported if not is_lost(node) or _waits_for_lost(pending, node)]
        copies = pending.allowed(unused_copies(pending))
    else:
        return None
    return await_reports(pending.slot, unreported, copies) if unreported else None


def moved_to(pending: PendingTask, home: types.Node) -> types.Node | None:
    """Return a slot's node if its recovered home says that it left, and exactly one other ran it."""
    copies = unused_copies(pending)
    running = [e for e in copies if pending.slot in e.recorded and e.name in e.node.recovered_in_use]
    is_on_one_node = len({copy.node.meta.id for copy in running}) == 1
    has_moved = is_on_one_node and not home.volumes_awaited and pending.allowed(running)
    return running[0].node if has_moved else None


def _follows_doubtful_copy(pending: PendingTask) -> bool:
    if not pending.is_follower or is_pinned(pending.task.spec.constraints):
        return False
    writers = (each for copy in pending.copies.of(pending.task) for each in copy.writers.items())
    return any(slot != pending.slot and each.is_stateful and not each.is_certain for slot, each in writers)


def _is_in_doubt(pending: PendingTask, *, was_running: bool) -> bool:
    """Report whether a node that has not reported could have the slot's newest data, or its task."""
    home = pending.home_node if pending.uses_last_volumes else None
    has_volumes = bool(pending.written or pending.read)
    if has_volumes and home is None and pending.is_stateful:
        return True
    if has_volumes and not pending.is_follower:
        return home is not None and pending.may_have_moved and moved_to(pending, home) is None

    # No volume of its own says where it is. A new service may yet turn out to have a directory.
    known, mounts = pending.homes.directories.home(pending.task), writable_mounts(pending.spec)
    if not known.node_id and any(mount.type == types.MOUNT_TYPE_BIND for mount in mounts):
        return pending.is_protected(Protection.ONE_WRITER) and not was_running
    is_settled = was_running or (bool(pending.directories) and not known.recovered)
    return bool(mounts) and pending.is_protected(Protection.STAYS) and not is_settled


def _waits_for_lost(pending: PendingTask, node: types.Node) -> bool:
    """Report whether a slot cannot do without its data, and is old enough to have run on a lost node."""
    existed = pending.home or seconds(pending.service.meta.created_at) <= seconds(node.recovered_at)
    return bool(existed) and pending.is_protected(Protection.STAYS)
