"""The commands that show why a service's tasks do not run."""

import shlex
from collections.abc import Iterable

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job


def has_crashed(task: types.Task) -> bool:
    """Report whether the task's program ran and ended when it should not, so that its output may say why.

    That includes a failed health check, a lack of memory, and status 0 from a server.
    """
    if task.spec.mesh:
        return False
    if task.state == types.TASK_STATE_COMPLETE:
        return not is_job(task.spec) and task.spec.restart.condition == types.RESTART_CONDITION_ANY
    return task.state == types.TASK_STATE_FAILED and not task.host_restarted


def was_last_failure_a_crash(tasks: Iterable[types.Task]) -> bool:
    """Report whether the newest task that failed had run, even if a rollback has replaced it since."""
    failed = [each for each in tasks if has_crashed(each) or each.state == types.TASK_STATE_REJECTED]
    return bool(failed) and has_crashed(max(failed, key=creation_of))


def logs_advice(service: str) -> str:
    return f"Run `swarmnet service logs {shlex.quote(service)}` to see the output of the tasks that ended."


def failure_advice(service: str, *, crashed: bool) -> str:
    """Return how to find out why a service lacks tasks. A task that never started has no output to read."""
    if crashed:
        return (
            f"Run `swarmnet service logs {shlex.quote(service)}` to see the tasks' output, and "
            f"`swarmnet service ps --no-trunc {shlex.quote(service)}` to see how they ended."
        )
    return f"Run `swarmnet service ps --no-trunc {shlex.quote(service)}` to see why."


def image_advice(rejected: types.Task) -> str:
    """Return the usual cure if a node may have rejected a task because it could not pull the image, or ""."""
    name = rejected.spec.name
    if rejected.spec.registry_auth:
        return (
            "If its registry token has expired, log in again and run "
            f"`swarmnet service update --with-registry-auth {shlex.quote(name)}`."
        )
    if rejected.spec.image_digest:
        return (
            "If its image is gone from the registry, run "
            f"`swarmnet service update --image IMAGE {shlex.quote(name)}`."
        )
    return ""


def login_advice(service: str) -> str:
    """Return how a service gets new registry credentials. It has no full stop, as it ends a task's error."""
    return (
        "Log in with `docker login`, and run "
        f"`swarmnet service update --with-registry-auth {shlex.quote(service)}`"
    )


def blocked_advice(service: str) -> str:
    """Return the advice for an update whose new task could start nowhere."""
    return (
        "The old tasks keep serving. Change the service or a node so that the new task fits, "
        f"or revert with `swarmnet service rollback {shlex.quote(service)}`."
    )


def paused_advice(service: str) -> str:
    return (
        f"Resume with `swarmnet service update {shlex.quote(service)}`, "
        f"or revert with `swarmnet service rollback {shlex.quote(service)}`."
    )


def creation_of(task: types.Task) -> tuple[int, int]:
    return task.meta.created_at.ToNanoseconds(), task.meta.version
