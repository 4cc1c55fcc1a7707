"""Tests that each report of a failing task names the command that shows the cause."""

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.unit import sample_swarm
from tests.unit.fake_swarm import FakeSwarm, Host, make_host
from tests.unit.sample_swarm import NOW_S

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.progress import Screen
from swarmnet.cli.commands.service.convergence import Convergence
from swarmnet.cli.commands.service.image_update import ImageConvergence
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.text.timestamps import stamp

LOGS, PS = "`swarmnet service logs web`", "`swarmnet service ps --no-trunc web`"
SERVICE_ID = "s" * 25
FAILED, REJECTED, COMPLETE = types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED, types.TASK_STATE_COMPLETE
PENDING, RUNNING = types.TASK_STATE_PENDING, types.TASK_STATE_RUNNING
JOB = types.ServiceSpec(name="web", mode=types.SERVICE_MODE_REPLICATED_JOB)


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr("swarmnet.cli.commands.service.command.STABLE_S", 0)
    yield from make_host(tmp_path, capsys, monkeypatch)


def task(number: int, state: types.TaskState.ValueType, **changed: Any) -> types.Task:
    """Return the task that slot 1 got as its `number`th."""
    desired = RUNNING if state <= RUNNING else types.TASK_STATE_SHUTDOWN
    fields = {"spec": types.ServiceSpec(name="web"), "desired_state": desired, **changed}
    made = types.Task(meta=types.Meta(id=f"t{number}"), service_id=SERVICE_ID, slot=1, state=state, **fields)
    made.meta.created_at.FromSeconds(number)
    return made


def view(
    update: types.UpdateState.ValueType = types.UPDATE_STATE_NONE, running: int = 0
) -> control.ServiceView:
    service = types.Service(meta=types.Meta(id=SERVICE_ID), spec=types.ServiceSpec(name="web", replicas=1))
    service.update_status.state = update
    return control.ServiceView(service=service, desired=1, running=running)


def serve(host: Host, service: control.ServiceView, *tasks: types.Task) -> FakeSwarm:
    fake = host.manager()
    fake.answers.update(sample_swarm.answers())
    fake.answers["CreateService"] = [control.CreateServiceResponse(id=SERVICE_ID)]
    fake.answers["GetService"] = [service]
    fake.answers["ListServices"] = [control.ListServicesResponse(services=[service])]
    fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=tasks)]
    return fake


def status_of(host: Host, subject: str) -> dict[str, str]:
    rows = map(json.loads, host.swarmnet("status", "--format", "json").out.splitlines())
    return next(row for row in rows if row["Subject"] == subject)


HISTORIES = {
    "crashed": (True, [task(1, FAILED), task(2, PENDING)]),
    "exits with 0": (True, [task(1, COMPLETE), task(2, PENDING)]),
    "failed job": (True, [task(1, FAILED, spec=JOB)]),
    "in a crash loop": (
        True,
        [task(1, FAILED), task(2, FAILED), task(3, FAILED), task(4, RUNNING, started_at=stamp(NOW_S))],
    ),
    "failed beside its predecessor": (True, [task(1, RUNNING), task(2, FAILED, spec_version=1)]),
    "recovered": (False, [task(1, FAILED), task(2, RUNNING)]),
    "repaired": (False, [task(1, FAILED), task(2, FAILED), task(3, RUNNING, spec_version=1)]),
    "never started": (False, [task(1, FAILED), task(2, REJECTED), task(3, PENDING)]),
    "host rebooted": (False, [task(1, FAILED, host_restarted=True), task(2, PENDING)]),
    "completed job": (False, [task(1, COMPLETE, spec=JOB)]),
    "unplaced": (False, [task(1, PENDING)]),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_status_and_service_ps_name_the_logs_only_while_a_program_fails(host: Host, history: str) -> None:
    is_failing, tasks = HISTORIES[history]
    serve(host, view(), *tasks)
    listed, fix = host.swarmnet("service", "ps", "web"), status_of(host, "services")["Fix"]
    assert (listed.status, listed.err.count(LOGS), LOGS in listed.out) == (0, is_failing, False)
    assert (LOGS in fix, PS in fix) == (is_failing, True)


@pytest.mark.parametrize(
    ("condition", "state", "message"),
    [
        ("ON_FAILURE", "ok", "0 of 0 tasks of 1 service are running, and 1 has completed"),
        ("NONE", "ok", "0 of 0 tasks of 1 service are running, and 1 has completed"),
        ("ANY", "problem", "0 of 1 tasks of 1 service are running: web 0/1 (the command ended with 0)"),
    ],
)
def test_status_takes_exit_status_0_for_a_problem_only_in_a_server(
    host: Host, condition: str, state: str, message: str
) -> None:
    service = view()
    service.service.spec.restart.condition = types.RestartCondition.Value(f"RESTART_CONDITION_{condition}")
    serve(host, service, task(1, COMPLETE, spec=service.service.spec, desired_state=RUNNING))
    row = status_of(host, "services")
    assert (row["State"], row["Message"]) == (state, message)


def test_status_reports_the_crash_loop_that_the_managers_see(host: Host) -> None:
    service = view(running=1)
    service.health.MergeFrom(
        control.ServiceHealth(state=control.ServiceHealth.STATE_BROKEN, crash="exit 1", crash_loop=True)
    )
    serve(host, service)
    row = status_of(host, "services")
    assert (row["State"], LOGS in row["Fix"]) == ("problem", True)
    assert row["Message"].endswith("web 1/1 (keeps restarting: exit 1)")


def test_advice_quotes_the_service_name(host: Host) -> None:
    serve(host, view(), task(1, FAILED, spec=types.ServiceSpec(name="a;b")))
    assert "`swarmnet service logs 'a;b'`" in host.swarmnet("service", "ps", "web").err


def test_status_mentions_a_paused_update_although_the_old_tasks_run(host: Host) -> None:
    serve(host, view(types.UPDATE_STATE_PAUSED, running=1), task(1, RUNNING), task(2, FAILED))
    row = status_of(host, "updates")
    assert row["State"] == "ok"  # scripts that wait for a healthy swarm are not held up
    assert LOGS in row["Fix"]
    assert "`swarmnet service rollback web`" in row["Fix"]


@pytest.mark.parametrize(("state", "count"), [(FAILED, 1), (COMPLETE, 1), (REJECTED, 0)])
def test_create_names_the_logs_once_while_it_waits(host: Host, state: Any, count: int) -> None:
    fake = serve(host, view())
    for each in task(1, state), task(2, state), task(3, RUNNING):
        fake.events.put(control.WatchEvent(action=control.WatchEvent.UPDATED, task=each, index=1))
    result = host.swarmnet("service", "create", "--name", "web", "img")
    assert (result.status, result.err.count(LOGS), LOGS in result.out) == (0, count, False)


def test_terminal_keeps_the_advice_below_the_progress(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm")
    out = Terminal()
    Screen(out).show(Convergence(SERVICE_ID), ["advice"])
    assert (out.getvalue().splitlines()[-1], capsys.readouterr().err) == ("advice", "")


@pytest.mark.parametrize("kind", [Convergence, ImageConvergence])
@pytest.mark.parametrize("update", [types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_COMPLETED])
@pytest.mark.parametrize("state", [FAILED, REJECTED])
def test_failed_update_names_the_logs_if_the_new_task_ran(kind: Any, update: Any, state: Any) -> None:
    progress = kind(SERVICE_ID, update=True)
    progress.take(view(update), [task(1, FAILED), task(2, state), task(3, RUNNING)])
    with pytest.raises(FailedPrecondition) as raised:
        progress.done()
    assert (LOGS in raised.value.hint, PS in raised.value.hint) == (state == FAILED, True)
