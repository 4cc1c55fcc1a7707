"""The rules of a task's life, checked for every event in every reachable state."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.worker.orchestrator.lifecycle import (
    Adopted,
    Exited,
    Goal,
    HostFault,
    Life,
    Observed,
    Phase,
    Progress,
    Unhealthy,
    Unkillable,
    Work,
    step,
    work_for,
)
from swarmnet.worker.orchestrator.task_spec import has_ended

COMPLETE = TaskStatus(task_id="t", state=types.TASK_STATE_COMPLETE)
INTERRUPTED = TaskStatus(task_id="t", state=types.TASK_STATE_FAILED, host_restarted=True)
RUNNING = TaskStatus(task_id="t", state=types.TASK_STATE_RUNNING)
EVENTS = [
    *Phase,
    *Goal,
    *map(Adopted, (TaskStatus(task_id="t"), RUNNING, COMPLETE)),
    *(Exited(result, held) for result in (COMPLETE, INTERRUPTED) for held in (False, True)),
    Progress("slow"),
    HostFault("stalled"),
    Unhealthy("unhealthy"),
    Unkillable(),
    Progress("starting", types.TASK_REASON_STARTING),
    Observed(is_serving=False),
    Observed(is_serving=True),
]


@pytest.fixture(scope="module")
def transitions():
    pending = [Life(TaskStatus(task_id="t", state=types.TASK_STATE_PREPARING), Phase.UNCONFIRMED)]
    seen, found = set(), []
    while pending:
        if (key := repr(life := pending.pop())) not in seen:
            seen.add(key)
            for event in EVENTS:
                pending.append(step(life, event))
                found.append((life, event, pending[-1]))
            assert repr(life) == key, "step changed its argument"
    assert {life.phase for life, _, _ in found} == set(Phase)
    return found


def test_status_only_advances_and_an_end_is_final(transitions):
    for before, event, after in transitions:
        assert after.status.task_id == "t"
        assert has_ended(after.status) == (after.phase is Phase.ENDED)
        assert after.status.state >= before.status.state or isinstance(event, Adopted)
        assert after.status == before.status or before.phase is not Phase.ENDED


def test_task_that_may_have_processes_ends_only_on_the_word_of_its_back_end(transitions):
    for before, event, after in transitions:
        if after.phase is Phase.ENDED and before.phase not in (Phase.FETCHING, Phase.HELD, Phase.ENDED):
            is_given_up = isinstance(event, HostFault) and before.phase is Phase.CREATING
            assert isinstance(event, (Exited, Adopted)) or event is Phase.FETCHING or is_given_up


def test_stopped_task_never_launches_and_ends_as_shut_down(transitions):
    for before, _, after in transitions:
        assert after.goal >= before.goal
        if before.goal >= Goal.STOP and after.phase is not before.phase:
            assert after.phase not in (Phase.FETCHING, Phase.CREATING, Phase.LAUNCHING, Phase.HELD)
            assert after.phase is not Phase.ENDED or after.status.state == types.TASK_STATE_SHUTDOWN


def test_host_is_blamed_only_for_a_task_that_never_ran(transitions):
    for before, _, after in transitions:
        if after.status.host_fault:
            assert before.status.state != RUNNING.state
            assert after.status.state == types.TASK_STATE_REJECTED


def test_unkillable_task_is_withdrawn_and_stays_so_until_it_ends(transitions):
    for before, _, after in transitions:
        assert after.is_withdrawn or not after.status.unkillable
        if before.status.unkillable:
            assert after.status.unkillable == (after.phase is not Phase.ENDED)


def test_withdrawn_task_never_serves_again(transitions):
    assert all(b.is_withdrawn or b.phase is Phase.ENDED for a, _, b in transitions if a.is_withdrawn)


def test_only_a_held_task_is_idle_and_cleanup_is_never_cancelled(transitions):
    for before, event, after in transitions:
        assert work_for(after) or (after.phase, after.goal) == (Phase.HELD, Goal.RUN)
        assert before.phase is not Phase.ENDED or set(work_for(before)) <= set(work_for(after))
        assert Work.START in work_for(before) or Work.START not in work_for(after)
        assert event is not Goal.FORGET or after.goal is Goal.FORGET


@pytest.mark.parametrize(
    ("result", "state"), [(COMPLETE, COMPLETE.state), (INTERRUPTED, types.TASK_STATE_SHUTDOWN)]
)
def test_held_result_stands_unless_the_shutdown_caused_it(result, state):
    held = step(Life(RUNNING, Phase.STARTED), Exited(result, during_shutdown=True))
    assert (held.status, step(held, Goal.STOP).status.state) == (RUNNING, state)
