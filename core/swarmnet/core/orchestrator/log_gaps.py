"""The output that a log stream lacks: how it is described, and which gaps fail the request."""

from collections.abc import Collection, Sequence

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Cause, FailedPrecondition
from swarmnet.core.identity.node_status import has_left
from swarmnet.core.orchestrator.tasks import is_ended


def describe_loss(gap: types.LogGap) -> str:
    """Describe output that has been deleted, without naming its task."""
    if gap.cause == types.LOG_GAP_CAUSE_DELETED:
        return "its log has been deleted"
    output = f"output before {gap.before.ToJsonString()}" if gap.HasField("before") else "earlier output"
    if gap.cause == types.LOG_GAP_CAUSE_MAYBE_ROTATED:
        return f"{output} may have been rotated away; the Docker engine does not tell"
    if not gap.bytes:
        return f"{output} was rotated away; the Docker engine does not tell how much"
    size = f"{gap.bytes / (1 << 20):.1f} MiB" if gap.bytes >= 1 << 20 else f"{gap.bytes} bytes"
    return f"{size} of {output} were rotated away"


def cause_of_silence(
    node: types.Node | None, tasks: Sequence[types.Task], since: Timestamp
) -> types.LogGapCause.ValueType | None:
    """Judge a node that does not answer for `tasks`. Return None if the request misses nothing by that.

    `node` is None if it has been removed.
    """
    if not all(map(is_ended, tasks)):
        return types.LOG_GAP_CAUSE_NO_ANSWER
    if not any(_may_have_written(each, since) for each in tasks):
        return None
    if node is None or node.availability == types.AVAILABILITY_DRAIN or has_left(node):
        return types.LOG_GAP_CAUSE_RETIRED
    return types.LOG_GAP_CAUSE_NO_ANSWER


def _may_have_written(task: types.Task, since: Timestamp) -> bool:
    if task.state == types.TASK_STATE_ORPHANED:  # nobody has seen it end
        return True
    return task.state != types.TASK_STATE_REJECTED and task.state_at.ToNanoseconds() >= since.ToNanoseconds()


def check_complete(gaps: Collection[types.LogGap], *, has_answers: bool) -> None:
    """Raise FailedPrecondition if logs that should be there could not be read, or if none could."""
    causes = {types.LOG_GAP_CAUSE_NO_ANSWER, types.LOG_GAP_CAUSE_UNREADABLE}
    failed = [each for each in gaps if each.cause in causes or not has_answers]
    if not failed:
        return
    if any(each.cause == types.LOG_GAP_CAUSE_NO_ANSWER for each in failed):
        hint = "Try again when the node is back. If it is gone for good, run `swarmnet node rm NODE`."
    elif has_answers:
        hint = "Check the node's disk, its Docker engine and the service's log driver."
    else:
        hint = "A task's log is kept only on the node that ran it."
    more = f" (and {len(failed) - 1} more)" if failed[1:] else ""
    error = FailedPrecondition(f"the logs are incomplete: {failed[0].message}{more}", hint=hint)
    raise error.with_details(cause=Cause.INCOMPLETE_LOGS)
