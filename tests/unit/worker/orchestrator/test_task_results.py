"""The result of a task that exited by itself, which both executors share."""

import pytest

from swarmnet.api.v1.types_pb2 import TASK_STATE_COMPLETE, TASK_STATE_FAILED
from swarmnet.worker.orchestrator.task_spec import result_of


@pytest.mark.parametrize(
    ("code", "had_oom_kill", "state", "message"),
    [
        (0, False, TASK_STATE_COMPLETE, ""),
        (0, True, TASK_STATE_COMPLETE, ""),
        (3, False, TASK_STATE_FAILED, "the command ended with 3"),
        (3, True, TASK_STATE_FAILED, "the command ended with 3"),
        (137, False, TASK_STATE_FAILED, "the command ended with 137"),
        (137, True, TASK_STATE_FAILED, "killed: the task exceeded its memory limit"),
    ],
)
def test_oom_kill_counts_only_if_the_command_was_killed(
    code: int, *, had_oom_kill: bool, state: int, message: str
) -> None:
    result = result_of("task", code, had_oom_kill=had_oom_kill)
    assert (result.state, result.message, result.exit_code) == (state, message, code)
