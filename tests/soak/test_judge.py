"""What the soak holds against the swarm, and what it has itself to thank for."""

from __future__ import annotations

import pytest
from tests.soak.judge import FAILS, Silences, cause, given_up
from tests.soak.objects import have_retired, in_rotation

from swarmnet.api.v1 import types_pb2 as types

TASK = types.Task(slot=2, spec_version=3, node_id="n", desired_state=types.TASK_STATE_RUNNING)
READY = types.Node(state=types.NODE_STATE_READY)
LONG_AGO = 1000.0
FAILING = {FAILS: ""}


def service(**spec: int) -> types.Service:
    return types.Service(spec=types.ServiceSpec(replicas=spec.get("replicas", 2)), spec_version=3)


def test_a_task_on_a_node_that_is_well_has_no_cause_to_end() -> None:
    assert cause(TASK, service(), READY, LONG_AGO) == ""


@pytest.mark.parametrize(
    ("of", "node", "lost_s"),
    [
        (None, READY, LONG_AGO),
        (service(replicas=1), READY, LONG_AGO),
        (types.Service(spec=service().spec, spec_version=4), READY, LONG_AGO),
        (
            types.Service(spec=types.ServiceSpec(replicas=2, labels={FAILS: ""}), spec_version=3),
            READY,
            LONG_AGO,
        ),
        (service(), None, LONG_AGO),
        (service(), types.Node(state=types.NODE_STATE_DOWN), LONG_AGO),
        (service(), READY, 1.0),
        (service(), types.Node(availability=types.AVAILABILITY_DRAIN), LONG_AGO),
    ],
)
def test_what_the_run_did_is_a_cause(
    of: types.Service | None, node: types.Node | None, lost_s: float
) -> None:
    assert cause(TASK, of, node, lost_s)


def test_a_task_is_given_up_once() -> None:
    runs = types.Task(state=types.TASK_STATE_RUNNING, desired_state=types.TASK_STATE_RUNNING)
    stops = types.Task(state=types.TASK_STATE_RUNNING, desired_state=types.TASK_STATE_SHUTDOWN)
    failed = types.Task(state=types.TASK_STATE_FAILED, desired_state=types.TASK_STATE_RUNNING)
    assert [given_up(runs, stops), given_up(runs, failed)] == [True, True]
    assert [given_up(runs, runs), given_up(stops, failed)] == [False, False]


def test_only_a_long_silence_explains_that_a_node_is_down() -> None:
    silences = Silences()
    silence = silences.begin("w1", 100.0)
    assert [silences.explain("w1", at) for at in (99, 102, 112)] == [False, False, True]
    assert not silences.explain("w2", 112.0)
    silence.end_s = 120.0
    assert [silences.touched("w1", at) for at in (99, 101, 121, 140)] == [False, True, True, False]
    assert not silences.explain("w1", 121.0), "it was heard of since, and answers"
    silences.begin("w1", 200.0).end_s = 203.0
    assert not silences.explain("w1", 212.0), "it spoke again in time"


@pytest.mark.parametrize(
    ("epochs", "phase", "again", "retired", "next_"),
    [
        ((4,), types.ROTATION_PHASE_STABLE, True, False, {"net": 4}),
        ((4, 5), types.ROTATION_PHASE_RETIRE, False, False, {"net": 4}),
        ((5, 6), types.ROTATION_PHASE_PREPARE, False, True, {"net": 5}),
        ((5,), types.ROTATION_PHASE_STABLE, False, True, {}),
    ],
)
def test_each_rotation_is_a_wait_of_its_own_until_its_old_epoch_is_gone(
    epochs: tuple[int, ...], phase: int, again: bool, retired: bool, next_: dict[str, int]
) -> None:
    scope = types.KeyScope(epochs=[types.Epoch(number=each) for each in epochs], phase=phase, again=again)
    scopes, old = {"net": scope, "later": scope}, {"net": 4, "removed": 1}
    assert have_retired(scopes, old) is retired
    assert in_rotation(scopes, old) == next_
