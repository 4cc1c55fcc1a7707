"""Which silent nodes leave a log incomplete."""

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.orchestrator.log_gaps import cause_of_silence

DOWN = types.Node(state=types.NODE_STATE_DOWN)
DRAINED = types.Node(state=types.NODE_STATE_DOWN, availability=types.AVAILABILITY_DRAIN)
LEFT = types.Node(state=types.NODE_STATE_DOWN, absence=types.ABSENCE_LEFT, message=wording.NODE_LEFT)


@pytest.mark.parametrize(
    ("node", "states", "since_s", "cause"),
    [
        (DOWN, "RUNNING", 0, "NO_ANSWER"),
        (DOWN, "RUNNING", 20, "NO_ANSWER"),
        (DOWN, "FAILED", 0, "NO_ANSWER"),
        (DOWN, "FAILED", 20, None),
        (DOWN, "ORPHANED", 20, "NO_ANSWER"),
        (DOWN, "REJECTED", 0, None),
        (DRAINED, "SHUTDOWN ORPHANED", 0, "RETIRED"),
        (DRAINED, "SHUTDOWN RUNNING", 0, "NO_ANSWER"),
        (LEFT, "SHUTDOWN", 0, "RETIRED"),
        (None, "ORPHANED", 0, "RETIRED"),
        (None, "COMPLETE", 20, None),
    ],
)
def test_cause_of_silence(node: types.Node | None, states: str, since_s: int, cause: str | None) -> None:
    tasks = [
        types.Task(state=f"TASK_STATE_{each}", state_at=Timestamp(seconds=10)) for each in states.split()
    ]
    found = cause_of_silence(node, tasks, Timestamp(seconds=since_s))
    assert found == (cause and types.LogGapCause.Value(f"LOG_GAP_CAUSE_{cause}"))
