"""The soak's rules for distinguishing failures of the swarm from effects of the run's own actions."""

from __future__ import annotations

import pytest
from tests.soak.judge import FAILS, Outages, cause, was_stopped
from tests.soak.objects import have_retired, in_rotation

from swarmnet.api.v1 import types_pb2 as types

TASK = types.Task(slot=2, spec_version=3, node_id="n", desired_state=types.TASK_STATE_RUNNING)
READY = types.Node(state=types.NODE_STATE_READY)
LONG_AGO = 1000.0
FAILING = {FAILS: ""}


def service(**spec: int) -> types.Service:
    return types.Service(spec=types.ServiceSpec(replicas=spec.get("replicas", 2)), spec_version=3)


def test_task_on_healthy_node_has_no_cause_to_stop() -> None:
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
def test_actions_of_the_run_explain_a_stopped_task(
    of: types.Service | None, node: types.Node | None, lost_s: float
) -> None:
    assert cause(TASK, of, node, lost_s)


def test_task_counts_as_stopped_only_once() -> None:
    runs = types.Task(state=types.TASK_STATE_RUNNING, desired_state=types.TASK_STATE_RUNNING)
    stops = types.Task(state=types.TASK_STATE_RUNNING, desired_state=types.TASK_STATE_SHUTDOWN)
    failed = types.Task(state=types.TASK_STATE_FAILED, desired_state=types.TASK_STATE_RUNNING)
    assert [was_stopped(runs, stops), was_stopped(runs, failed)] == [True, True]
    assert [was_stopped(runs, runs), was_stopped(stops, failed)] == [False, False]


def test_only_a_long_outage_explains_a_down_node() -> None:
    outages = Outages()
    outage = outages.begin("w1", 100.0)
    assert [outages.explain("w1", at) for at in (99, 102, 112)] == [False, False, True]
    assert not outages.explain("w2", 112.0)
    outage.end_s = 120.0
    assert [outages.recently_affected("w1", at) for at in (99, 101, 121, 140)] == [False, True, True, False]
    assert not outages.explain("w1", 121.0), "the outage already explained one event"
    outages.begin("w1", 200.0).end_s = 203.0
    assert not outages.explain("w1", 212.0), "the outage was too short"


@pytest.mark.parametrize(
    ("epochs", "phase", "again", "retired", "next_"),
    [
        ((4,), types.ROTATION_PHASE_STABLE, True, False, {"net": 4}),
        ((4, 5), types.ROTATION_PHASE_RETIRE, False, False, {"net": 4}),
        ((5, 6), types.ROTATION_PHASE_PREPARE, False, True, {"net": 5}),
        ((5,), types.ROTATION_PHASE_STABLE, False, True, {}),
    ],
)
def test_each_rotation_is_awaited_until_its_old_epoch_is_retired(
    epochs: tuple[int, ...], phase: int, again: bool, retired: bool, next_: dict[str, int]
) -> None:
    scope = types.KeyScope(epochs=[types.Epoch(number=each) for each in epochs], phase=phase, again=again)
    scopes, old = {"net": scope, "later": scope}, {"net": 4, "removed": 1}
    assert have_retired(scopes, old) is retired
    assert in_rotation(scopes, old) == next_
