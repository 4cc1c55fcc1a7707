"""What a worker knows of the swarm's leader, which decides whether it may restart a task itself."""

from collections.abc import Iterable
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core import errors
from swarmnet.core.errors import Cause, SwarmnetError


@dataclass(frozen=True, slots=True)
class Connected:
    """The worker has a session, and the leader replaces the tasks that end."""


@dataclass(frozen=True, slots=True)
class Alone:
    """No leader answers, or none can register the worker."""


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """The swarm was restored, and its leader gives the worker no session until an operator accepts it."""

    expected: frozenset[str]
    """The stateful tasks, and those with a fixed address, that the restored state has on this node."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The node has no right to tasks, for example because it was removed or is a copy."""


Contact = Connected | Alone | Unconfirmed | Refused

_MANAGERS_TROUBLE = (
    errors.Unavailable,
    errors.SwarmLocked,
    errors.LaterRelease,
    errors.ResourceExhausted,
    errors.Conflict,
    errors.DeadlineExceeded,
    errors.OutcomeUnknown,
    errors.Internal,
)
"""The errors that say nothing about the worker. Any other counts as a refusal."""


def contact_after(failures: Iterable[SwarmnetError]) -> Contact:
    """Return the contact of a worker without a session, given each manager's last error, newest first."""
    verdicts = [error for error in failures if not isinstance(error, _MANAGERS_TROUBLE)]
    if not verdicts:
        return Alone()
    if any(error.details.get("cause") != Cause.UNCONFIRMED_WORKER for error in verdicts):
        return Refused()
    return Unconfirmed(frozenset(verdicts[0].details.get("tasks", "").split()))


def must_run_once(spec: types.ServiceSpec) -> bool:
    """Report whether a task may never run beside its successor."""
    return spec.stateful or bool(spec.addresses)


def unconfirmed_details(tasks_on_node: Iterable[types.Task]) -> dict[str, str]:
    """Return the details of the error that refuses an unconfirmed worker, for `contact_after`.

    A list that exceeds gRPC's limit for errors is dropped, which only keeps those tasks down.
    """
    expected = (
        task.meta.id
        for task in tasks_on_node
        if must_run_once(task.spec) and task.desired_state == types.TASK_STATE_RUNNING
    )
    return {"cause": Cause.UNCONFIRMED_WORKER, "tasks": " ".join(sorted(expected))}
