"""The scheduler's rules for successors that are promised a node while their predecessors serve."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.core.orchestrator.preparation import Succession, promised_node
from swarmnet.core.store.state import Event
from swarmnet.manager.orchestrator.scheduler_usage import Usage


def released_node(change: Event) -> str:
    """Return the id of the node that no longer keeps room for a task after this change, or ""."""
    if not (isinstance(change.old, types.Task) and (node_id := promised_node(change.old))):
        return ""
    return "" if isinstance(change.new, types.Task) and promised_node(change.new) == node_id else node_id


def has_image_ready(succession: Succession, node_id: str) -> bool:
    """Report whether a node is known to have a successor's image. A name without a digest can change."""
    old, new = succession.old.spec, succession.new.spec
    is_same = bool(new.image_digest) and (old.image, old.image_digest) == (new.image, new.image_digest)
    return new.image == HOST or (is_same and succession.old.node_id == node_id)


def find_deadlocked(
    blocked: Sequence[Succession], usage: Usage, fits: Callable[[types.Task, str], bool]
) -> set[str]:
    """Return the ids of the blocked successors that all fit once all their predecessors have stopped.

    Two services that swap their host ports are an example. One service's tasks need the same room, so they
    cannot block each other like that.
    """
    while len({succession.new.service_id for succession in blocked}) > 1:
        if len(fitting := _fit_together(blocked, usage, fits)) == len(blocked):
            return {succession.new.meta.id for succession in blocked}
        blocked = fitting  # the others' predecessors stay, which may block more of these
    return set()


def _fit_together(
    blocked: Sequence[Succession], usage: Usage, fits: Callable[[types.Task, str], bool]
) -> list[Succession]:
    """Return the successions that get a node, one after the other, in the room of all the predecessors."""
    freed, fitting = sorted({succession.old.node_id for succession in blocked}), []
    with usage.without([succession.old for succession in blocked]), ExitStack() as trial:
        for succession in blocked:
            old, new = succession
            if node_id := next((node_id for node_id in (old.node_id, *freed) if fits(new, node_id)), ""):
                usage.promise(new, node_id, None)
                trial.callback(usage.withdraw, new)
                fitting.append(succession)
    return fitting
