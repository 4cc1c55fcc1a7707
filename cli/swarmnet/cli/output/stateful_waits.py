"""Why a stateful task keeps running on a node that it must leave, and what the operator can do."""

import shlex

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.tasks import is_running, is_wanted


def is_waiting(task: types.Task) -> bool:
    """Report whether the task's `eviction_wait` is set and still applies."""
    return bool(task.eviction_wait and task.eviction) and is_wanted(task) and is_running(task)


def sibling_advice(service: str) -> str:
    """Return the advice for a drain or update that waits because other replicas are down."""
    return (
        f"Bring back the replicas that are down; see `swarmnet service ps {shlex.quote(service)}`. "
        "If more may be down at once, run "
        f"`swarmnet service update --detach --update-parallelism N {shlex.quote(service)}`."
    )


def wait_advice(task: types.Task) -> str:
    """Return the advice for a waiting task. It uses the node's ID, because a name can be ambiguous."""
    first = sibling_advice(task.spec.name) if task.eviction_wait_is_quorum else "This wait ends by itself."
    force = f"swarmnet node update --availability drain --force {shlex.quote(task.node_id)}"
    return f"{first} To stop all the node's tasks now, even if a quorum is lost, run `{force}`."
