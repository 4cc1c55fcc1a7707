"""Tests of the verdict on a service's health."""

from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import ServiceHealth, ServiceView
from swarmnet.core.orchestrator.service_health import health_of, is_problem, service_health
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.text.timestamps import stamp

NOW_S = 10_000
EXIT_0, EXIT_1 = "the command ended with 0", "the command ended with 1"
SERVER = types.ServiceSpec()
ON_FAILURE = types.ServiceSpec(restart={"condition": types.RESTART_CONDITION_ON_FAILURE})
NEVER = types.ServiceSpec(restart={"condition": types.RESTART_CONDITION_NONE})
JOB = types.ServiceSpec(mode=types.SERVICE_MODE_REPLICATED_JOB, restart=ON_FAILURE.restart)


def task(state: str, ago_s: float = 1, ran_s: float = 0, slot: int = 1, **fields: Any) -> types.Task:
    """Return a task that reached `state` `ago_s` ago, after running for `ran_s`."""
    made = types.Task(slot=slot, state=f"TASK_STATE_{state}", state_at=stamp(NOW_S - ago_s), **fields)
    if ran_s or state == "RUNNING":
        made.started_at.CopyFrom(stamp(NOW_S - ago_s - ran_s))
    if state == "FAILED":
        made.message = EXIT_1
    return made


def judge(
    spec: types.ServiceSpec, *tasks: types.Task, desired: int = 1, update: str = "NONE"
) -> ServiceHealth:
    """Return the health of a service with these tasks, oldest first. Each slot wants its last one."""
    last = {each.slot: each for each in tasks}
    for number, each in enumerate(tasks):
        each.spec.CopyFrom(spec)
        each.meta.created_at.FromSeconds(number)
        each.desired_state = (
            types.TASK_STATE_RUNNING if last[each.slot] is each else types.TASK_STATE_SHUTDOWN
        )
    service = types.Service(spec=spec, update_status={"state": f"UPDATE_STATE_{update}"})
    view = ServiceView(service=service, desired=desired, running=sum(map(is_running, last.values())))
    return service_health(view, tasks, NOW_S)


def exits(count: int, ran_s: float, **fields: Any) -> list[types.Task]:
    return [task("COMPLETE", 100, ran_s, **fields) for _ in range(count)]


CASES = {
    "runs": (SERVER, [task("RUNNING")], "OK", ""),
    "has no task yet": (SERVER, [], "STARTING", ""),
    "one-shot, on-failure": (ON_FAILURE, [task("COMPLETE")], "OK", ""),
    "one-shot, none": (NEVER, [task("COMPLETE")], "OK", ""),
    "one-shot at its second attempt": (ON_FAILURE, [task("FAILED"), task("COMPLETE")], "OK", ""),
    "one-shot that runs again": (ON_FAILURE, [task("COMPLETE"), task("PENDING")], "STARTING", ""),
    "one-shot that failed": (NEVER, [task("FAILED", 5000)], "BROKEN", EXIT_1),
    "server that exited": (SERVER, [task("COMPLETE"), task("PENDING")], "BROKEN", EXIT_0),
    "server out of attempts": (SERVER, [task("COMPLETE", 5000)], "BROKEN", EXIT_0),
    "rejected": (SERVER, [task("REJECTED"), task("PENDING")], "BROKEN", ""),
    "replaced by a new spec": (SERVER, [task("FAILED"), task("PENDING", spec_version=1)], "STARTING", ""),
    "after a reboot": (SERVER, [task("FAILED", host_restarted=True), task("PENDING")], "STARTING", ""),
    "recovered": (SERVER, [task("FAILED", 599), task("RUNNING")], "WARNING", ""),
    "recovered long ago": (SERVER, [task("FAILED", 601), task("RUNNING")], "OK", ""),
    "waits briefly": (SERVER, [task("PENDING", 9, message="no node")], "STARTING", ""),
    "is blocked": (SERVER, [task("PENDING", 11, message="no node")], "BROKEN", ""),
    "waits for its predecessor": (SERVER, [task("PENDING", 11, message="waits", after="t")], "STARTING", ""),
    "unreachable": (SERVER, [task("RUNNING", 99, unreachable=True)], "BROKEN", ""),
    "two exits are no loop": (SERVER, [*exits(2, 10), task("RUNNING")], "WARNING", ""),
    "in a loop": (SERVER, [*exits(3, 10), task("RUNNING", 15)], "BROKEN", EXIT_0),
    "outlived its loop": (SERVER, [*exits(3, 10), task("RUNNING", 17)], "WARNING", ""),
    "outlived instant exits": (SERVER, [*exits(3, 0), task("RUNNING", 1.5)], "WARNING", ""),
    "a minute ends any loop": (SERVER, [*exits(3, 59), task("RUNNING", 60)], "WARNING", ""),
    "long runs are no loop": (SERVER, [*exits(3, 61), task("RUNNING")], "WARNING", ""),
    "a new spec ends a loop": (SERVER, [*exits(3, 10), task("RUNNING", spec_version=1)], "WARNING", ""),
    "failed job": (JOB, [task("FAILED")], "BROKEN", EXIT_1),
}


@pytest.mark.parametrize("case", CASES)
def test_health_follows_from_the_tasks(case: str) -> None:
    spec, tasks, state, crash = CASES[case]
    health = judge(spec, *tasks)
    assert (ServiceHealth.State.Name(health.state), health.crash) == (f"STATE_{state}", crash)
    assert (is_problem(health), health.crash_loop) == (state in ("STARTING", "BROKEN"), case == "in a loop")


@pytest.mark.parametrize(
    ("update", "state"),
    [("UPDATING", "UPDATING"), ("ROLLBACK_STARTED", "UPDATING"), ("PAUSED", "WARNING"), ("COMPLETED", "OK")],
)
def test_update_of_a_running_service_is_no_problem(update: str, state: str) -> None:
    health = judge(SERVER, task("RUNNING"), update=update)
    assert (ServiceHealth.State.Name(health.state), is_problem(health)) == (f"STATE_{state}", False)


@pytest.mark.parametrize(("spec", "desired", "completed"), [(NEVER, 2, 1), (JOB, 1, 0)])
def test_completed_slot_does_not_hide_a_failed_one(spec: Any, desired: int, completed: int) -> None:
    health = judge(spec, task("COMPLETE"), task("FAILED", slot=2), desired=desired)
    assert (health.state, health.completed) == (ServiceHealth.STATE_BROKEN, completed)


def test_verdict_of_the_managers_needs_no_tasks() -> None:
    view = ServiceView(desired=1, health=ServiceHealth(state=ServiceHealth.STATE_OK, completed=1))
    assert health_of(view, (), NOW_S) == view.health
