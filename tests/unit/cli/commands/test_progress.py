"""Tests of progress output for service convergence and key rotation."""

import io
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest
from tests.unit.fake_swarm import BREAK, FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.progress import Screen
from swarmnet.cli.commands.service.convergence import Convergence
from swarmnet.core.compat.wording import TASK_RESTART_DELAY
from swarmnet.core.errors import FailedPrecondition, Unavailable
from swarmnet.core.text.timestamps import stamp

SERVICE_ID = "s" * 25
UPDATED, REMOVED = control.WatchEvent.UPDATED, control.WatchEvent.REMOVED


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr("swarmnet.cli.commands.progress.RETRY_DELAYS_S", (0.0, 0.0, 0.0))
    monkeypatch.setattr("swarmnet.cli.commands.service.command.STABLE_S", 0)
    yield from make_host(tmp_path, capsys, monkeypatch)


def _view(
    replicas: int, mode: types.ServiceMode.ValueType = types.SERVICE_MODE_REPLICATED
) -> control.ServiceView:
    spec = types.ServiceSpec(name="web", mode=mode, replicas=replicas)
    service = types.Service(meta=types.Meta(id=SERVICE_ID), spec=spec)
    return control.ServiceView(service=service, desired=replicas)


def _task(
    id_: str, slot: int, state: types.TaskState.ValueType, message: str = "", *, live: bool = True
) -> types.Task:
    desired = types.TASK_STATE_RUNNING if live else types.TASK_STATE_SHUTDOWN
    task = types.Task(service_id=SERVICE_ID, slot=slot, state=state, message=message, desired_state=desired)
    task.meta.id = id_
    task.meta.created_at.FromSeconds(int(id_.lstrip("t")))
    return task


def _event(task: types.Task, action: control.WatchEvent.Action.ValueType = UPDATED) -> control.WatchEvent:
    return control.WatchEvent(action=action, task=task, index=1)


def _with_service(host: Host, replicas: int, *tasks: types.Task) -> FakeSwarm:
    fake = host.manager()
    fake.answers["CreateService"] = [control.CreateServiceResponse(id=SERVICE_ID, warnings=["slow"])]
    fake.answers["GetService"] = [_view(replicas)]
    fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=tasks)]
    return fake


def test_create_prints_progress_until_all_tasks_run(host: Host) -> None:
    fake = _with_service(host, 2, _task("t1", 1, types.TASK_STATE_RUNNING))
    fake.events.put(_event(_task("t2", 2, types.TASK_STATE_PENDING, "no node has the image img")))
    fake.events.put(_event(types.Task(service_id="another", state=types.TASK_STATE_FAILED)))
    fake.events.put(_event(_task("t2", 2, types.TASK_STATE_PREPARING)))
    fake.events.put(_event(_task("t2", 2, types.TASK_STATE_RUNNING)))
    result = host.swarmnet("service", "create", "--name", "web", "--replicas", "2", "img")
    assert (result.status, result.err) == (0, "Warning: slow\n")
    assert result.out.splitlines() == [
        SERVICE_ID,
        "overall progress: 1 out of 2 tasks",
        "1/2: running",
        "2/2: starting",
        "2/2: pending: no node has the image img",
        "2/2: starting",
        "overall progress: 2 out of 2 tasks",
        "2/2: running",
        f"verify: Service {SERVICE_ID} converged",
    ]
    (watch,) = fake.requests["Watch"]
    assert set(watch.kinds) == {control.OBJECT_KIND_SERVICE, control.OBJECT_KIND_TASK}


def test_stale_watch_event_is_ignored(host: Host) -> None:
    known, late = _task("t1", 1, types.TASK_STATE_PREPARING), _task("t1", 1, types.TASK_STATE_PENDING)
    known.meta.version, late.meta.version = 9, 8
    fake = _with_service(host, 1, known)
    fake.events.put(_event(late))
    running = _task("t1", 1, types.TASK_STATE_RUNNING)
    running.meta.version = 10
    fake.events.put(_event(running))
    assert "pending" not in host.swarmnet("service", "create", "--name", "web", "img").out


def test_quiet_waits_without_output(host: Host) -> None:
    fake = _with_service(host, 1)
    fake.events.put(_event(_task("t1", 1, types.TASK_STATE_RUNNING)))
    result = host.swarmnet("service", "create", "-q", "--name", "web", "img")
    assert result.out == f"{SERVICE_ID}\n"
    assert fake.events.empty()


def test_progress_fails_over_to_another_manager(host: Host) -> None:
    fake = _with_service(host, 1)
    fake.answers["ListTasks"].append(
        control.ListTasksResponse(tasks=[_task("t1", 1, types.TASK_STATE_RUNNING)])
    )
    fake.events.put(BREAK)
    result = host.swarmnet("service", "create", "--name", "web", "img")
    assert result.status == 0
    assert result.out.endswith("converged\n")
    assert len(fake.requests["Watch"]) == 2


def test_progress_fails_when_no_manager_responds(host: Host) -> None:
    fake = _with_service(host, 1)
    fake.answers["GetService"] = [Unavailable("gone", hint="Try again.")]
    result = host.swarmnet("service", "create", "--name", "web", "img")
    assert (result.status, result.err) == (1, "Warning: slow\nError: gone\nTry again.\n")


def test_progress_fails_if_the_service_is_removed(host: Host) -> None:
    fake = _with_service(host, 1)
    fake.events.put(control.WatchEvent(action=REMOVED, service=_view(1).service, index=1))
    result = host.swarmnet("service", "create", "--name", "web", "img")
    assert (result.status, result.err) == (1, "Warning: slow\nError: service web was removed\n")


def test_progress_fails_if_a_task_will_not_be_restarted(host: Host) -> None:
    """The first failure is restarted and must not end the wait. The second exhausts the restart policy."""
    fake = _with_service(host, 1, _task("t1", 1, types.TASK_STATE_FAILED, "exit status 1"))
    fake.answers["GetService"][0].service.spec.restart.max_attempts = 1
    fake.events.put(_event(_task("t1", 1, types.TASK_STATE_FAILED, "exit status 1", live=False)))
    fake.events.put(_event(_task("t2", 1, types.TASK_STATE_FAILED, "exit status 2")))
    result = host.swarmnet("service", "create", "-q", "--name", "web", "img")
    assert result.status == 1
    assert "task web.1 will not be restarted: exit status 2" in result.err


def test_interrupt_says_that_the_operation_continues(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    _with_service(host, 1)
    monkeypatch.setattr("swarmnet.cli.commands.service.command.follow", interrupt)
    result = host.swarmnet("service", "create", "--name", "web", "img")
    assert result.status == 130
    assert f"Use `swarmnet service ps {SERVICE_ID}` to check progress." in result.err


def test_scaling_down_waits_until_extra_tasks_are_shut_down(host: Host) -> None:
    fake = _with_service(
        host, 1, _task("t1", 1, types.TASK_STATE_RUNNING), _task("t2", 2, types.TASK_STATE_RUNNING)
    )
    fake.answers["ScaleService"] = [_view(1)]
    fake.events.put(_event(_task("t2", 2, types.TASK_STATE_RUNNING, live=False)))
    result = host.swarmnet("service", "scale", "web=1")
    assert result.status == 0
    assert result.out.splitlines() == [
        "web scaled to 1",
        "overall progress: 2 out of 1 tasks",
        "1/1: running",
        "2/1: running",
        "overall progress: 1 out of 1 tasks",
        f"verify: Service {SERVICE_ID} converged",
    ]


class _Loaded(Convergence):
    def __init__(
        self, view: control.ServiceView, tasks: Sequence[types.Task], *, update: bool = False
    ) -> None:
        super().__init__(SERVICE_ID, update=update)
        self.take(view, tasks)


RUNNING, FAILED = types.TASK_STATE_RUNNING, types.TASK_STATE_FAILED


@pytest.mark.parametrize(
    ("replicas", "tasks", "done"),
    [
        (0, [], True),
        (1, [], False),
        (1, [_task("t1", 1, types.TASK_STATE_RUNNING)], True),
        (1, [_task("t1", 1, types.TASK_STATE_RUNNING, live=False)], False),
        (1, [_task("t1", 1, FAILED, live=False), _task("t2", 1, RUNNING)], True),
        (2, [_task("t1", 1, types.TASK_STATE_RUNNING), _task("t2", 1, types.TASK_STATE_RUNNING)], False),
        (1, [_task("t1", 1, types.TASK_STATE_RUNNING), _task("t2", 2, types.TASK_STATE_NEW)], False),
    ],
)  # fmt: skip
def test_convergence_condition(replicas: int, tasks: list[types.Task], done: bool) -> None:
    assert _Loaded(_view(replicas), tasks).done() is done


def _started(slot: int, at_s: float, state: types.TaskState.ValueType = RUNNING) -> types.Task:
    task = _task(f"t{slot}", slot, state)
    task.started_at.CopyFrom(stamp(at_s))
    return task


@pytest.mark.parametrize(
    ("mode", "read_at_s", "read", "watched", "wait_s"),
    [
        ("replicated", 100, [_started(1, 10), _started(2, 99)], [], 0),
        ("replicated", 100, [_started(1, 10), _started(2, 99.75)], [], 0.75),
        ("replicated", 100, [_started(1, 500)], [], 1),  # the clock was set back
        ("replicated", 100, [_started(1, 10)], [_started(2, 20)], 1),  # the leader's clock is behind
        ("replicated", 100, [_started(1, 10, types.TASK_STATE_PREPARING)], [_started(1, 20)], 1),
        ("replicated", 0, [_started(1, 10)], [], 1),  # a manager of 0.8.0
        ("replicated", 100, [], [], 0),
        ("replicated_job", 100, [], [_started(1, 100, types.TASK_STATE_COMPLETE)], 0),
        ("global", 100, [_started(0, 10)], [], 0),
        ("global", 100, [], [], 1),
        ("global_job", 100, [], [], 1),
    ],
)
def test_only_new_tasks_are_waited_for(
    mode: str, read_at_s: float, read: list[types.Task], watched: list[types.Task], wait_s: float
) -> None:
    slots = {each.slot for each in (*read, *watched)}
    view = _view(len(slots), types.ServiceMode.Value(f"SERVICE_MODE_{mode.upper()}"))
    view.read_at.CopyFrom(stamp(read_at_s))
    convergence = _Loaded(view, read)
    for task in watched:
        convergence.apply_event(_event(task))
    assert (convergence.done(), convergence.unproven_s(1)) == (True, wait_s)


@pytest.mark.parametrize(("started_at_s", "status", "sleeps_s"), [(10, 0, []), (99.75, 1, [0.75])])
def test_scale_reads_a_new_task_again_and_notices_its_crash(
    host: Host, monkeypatch: pytest.MonkeyPatch, started_at_s: float, status: int, sleeps_s: list[float]
) -> None:
    slept_s = list[float]()
    monkeypatch.setattr("swarmnet.cli.commands.service.command.STABLE_S", 1)
    monkeypatch.setattr("swarmnet.cli.commands.progress.time", Mock(sleep=slept_s.append))
    fake = _with_service(host, 1, _started(1, started_at_s))
    (view,) = fake.answers["ScaleService"] = fake.answers["GetService"]
    view.read_at.FromSeconds(100)
    view.service.spec.restart.condition = types.RESTART_CONDITION_NONE
    fake.answers["ListTasks"].append(control.ListTasksResponse(tasks=[_started(1, started_at_s, FAILED)]))
    assert (host.swarmnet("service", "scale", "web=1").status, slept_s) == (status, sleeps_s)


def test_crash_looping_task_shows_the_previous_error() -> None:
    tasks = [
        _task("t1", 1, types.TASK_STATE_FAILED, "exit status 3", live=False),
        _task("t2", 1, types.TASK_STATE_ASSIGNED),
    ]
    loaded = _Loaded(_view(1), tasks)
    assert loaded.lines(bars=False)[1] == "1/1: failed: exit status 3"
    assert loaded.lines(bars=True)[1] == "1/1: assigned  failed: exit status 3"


def test_old_failure_is_hidden_after_a_successful_task() -> None:
    ended = [
        _task("t1", 1, types.TASK_STATE_FAILED, "exit status 3", live=False),
        _task("t2", 1, types.TASK_STATE_SHUTDOWN, live=False),
    ]
    for version, task in enumerate(ended):
        task.meta.version = version
    tasks = [*ended, _task("t3", 1, types.TASK_STATE_ASSIGNED)]
    assert _Loaded(_view(1), tasks).lines(bars=False)[1] == "1/1: starting"


WHY = "cannot start: nosuchcommand: No such file or directory"


def _crash_loop(times: int, *, runs: bool) -> Iterator[types.Task]:
    """Yield the successive states of a one-replica service's tasks as they fail `times` times."""
    for number in range(1, times + 1):
        task = _task(f"t{number}", 1, types.TASK_STATE_NEW)
        steps = [
            (types.TASK_STATE_NEW, ""),
            (types.TASK_STATE_PENDING, TASK_RESTART_DELAY if number > 1 else ""),
            (types.TASK_STATE_ASSIGNED, ""),
        ]
        steps += [(types.TASK_STATE_RUNNING, "")] if runs else [(types.TASK_STATE_PREPARING, "")]
        for version, (state, message) in enumerate([*steps, (types.TASK_STATE_FAILED, WHY)]):
            task.meta.version, task.state, task.message = 10 * number + version, state, message
            yield task
        task.meta.version, task.desired_state = 10 * number + 9, types.TASK_STATE_SHUTDOWN
        yield task


def _crash_events(times: int, *, runs: bool) -> Iterator[control.WatchEvent]:
    """Yield a crash loop's watch events. Stopping a task and creating the next is one transaction."""
    for task in _crash_loop(times, runs=runs):
        event = control.WatchEvent(action=UPDATED, index=int(task.desired_state == RUNNING))
        event.task.CopyFrom(task)
        yield event


@pytest.mark.parametrize("runs", [False, True])
def test_plain_output_has_one_line_per_failure(runs: bool) -> None:
    out, convergence = io.StringIO(), _Loaded(_view(1), [])
    screen = Screen(out)
    screen.show(convergence)
    for event in _crash_events(3, runs=runs):
        convergence.apply_event(event)
        screen.show(convergence)
    ran = ["overall progress: 1 out of 1 tasks", "1/1: running"] if runs else []
    assert out.getvalue().splitlines() == [
        "overall progress: 0 out of 1 tasks",
        "1/1: starting",
        *ran,
        f"1/1: failed: {WHY}",
        f"1/1: failed 2 times: {WHY}",
        f"1/1: failed 3 times: {WHY}",
    ]


def test_terminal_keeps_the_error_during_the_restart_delay() -> None:
    convergence = _Loaded(_view(1), [])
    seen = []
    for event in _crash_events(2, runs=False):
        convergence.apply_event(event)
        if event.task.meta.version >= 14:  # the first one has failed
            seen.append(convergence.lines(bars=True)[1])
    assert all(WHY in line for line in seen), seen
    assert max(map(len, seen)) < 80


def test_large_service_shows_its_last_failure() -> None:
    convergence = _Loaded(_view(500), [])
    for id_ in ("t1", "t2"):
        failed = _task(id_, 7, types.TASK_STATE_FAILED, WHY)
        failed.spec.name = "web"
        convergence.apply_event(_event(failed))
    assert convergence.lines(bars=True)[1:] == [f"web.7: failed 2 times: {WHY}"]


def test_global_update_ignores_paused_nodes() -> None:
    view = _view(2, types.SERVICE_MODE_GLOBAL)
    view.service.spec_version, view.service.update_status.state = 2, types.UPDATE_STATE_UPDATING
    tasks = [_task(f"t{number}", 0, types.TASK_STATE_RUNNING) for number in (1, 2)]
    for number, task in enumerate(tasks, 1):
        task.node_id, task.spec_version = f"w{number}", number
    convergence = _Loaded(view, tasks, update=True)
    assert (convergence.done(), convergence.lines(bars=False)[0]) == (
        False,
        "overall progress: 1 out of 2 tasks",
    )
    view.service.update_status.state = types.UPDATE_STATE_COMPLETED
    assert (convergence.done(), convergence.lines(bars=False)[0]) == (
        True,
        "overall progress: 1 out of 1 tasks",
    )
    assert convergence.lines(bars=False)[1].startswith("node w1 was skipped")


def test_a_global_service_counts_nodes() -> None:
    task = _task("t1", 0, types.TASK_STATE_RUNNING)
    task.node_id = "w" * 25
    convergence = _Loaded(_view(1, types.SERVICE_MODE_GLOBAL), [task])
    assert convergence.done()
    assert convergence.lines(bars=False) == ["overall progress: 1 out of 1 tasks", f"{'w' * 12}: running"]


def test_a_job_is_followed_until_its_last_run_is_complete() -> None:
    view = _view(2, types.SERVICE_MODE_REPLICATED_JOB)
    view.service.spec.restart.condition = types.RESTART_CONDITION_ON_FAILURE
    view.service.spec_version = 2
    tasks = [_task(f"t{slot}", slot, types.TASK_STATE_COMPLETE) for slot in (1, 2)]
    for task in tasks:
        task.spec_version = 1
    assert not _Loaded(view, tasks).done()
    for task in tasks:
        task.spec_version = 2
    assert _Loaded(view, tasks).done()
    assert _Loaded(view, tasks).lines(bars=False)[1:] == ["1/2: complete", "2/2: complete"]
    tasks[1].state = types.TASK_STATE_RUNNING
    assert not _Loaded(view, tasks).done()


def test_event_costs_the_same_in_a_large_service() -> None:
    def count_calls(replicas):
        progress = _Loaded(_view(replicas), [_task(f"t{n}", n, RUNNING) for n in range(1, replicas)])
        assert not progress.done()
        files = []
        # Not cProfile, which loses calls while another thread runs.
        sys.setprofile(lambda frame, event, _: event == "call" and files.append(frame.f_code.co_filename))
        try:
            progress.apply_event(_event(_task("t0", replicas, RUNNING)))
            assert progress.lines(bars=False) == [f"overall progress: {replicas} out of {replicas} tasks"]
            assert progress.done()
        finally:
            sys.setprofile(None)
        return sum(each.endswith("convergence.py") for each in files)

    assert 0 < count_calls(300) == count_calls(30)


@pytest.mark.parametrize("update", [False, True])
def test_progress_after_events_equals_a_fresh_reading(update: bool) -> None:
    def outcome(progress):
        try:
            return progress.done(), progress.lines(bars=True)[0]
        except FailedPrecondition as error:
            return error.message

    rng, view, tasks = random.Random(0), _view(2), {}
    followed = _Loaded(view, [], update=update)
    for _ in range(500):
        number = rng.randrange(6)
        task = _task(f"t{number}", 1 + number % 3, rng.choice([RUNNING, FAILED]), live=rng.random() < 0.7)
        task.spec_version, task.unreachable = rng.randrange(2), rng.random() < 0.1
        match rng.choice(["put", "put", "put", "remove", "reload", "service"]):
            case "put":
                tasks[number] = task
                followed.apply_event(_event(task))
            case "remove":
                followed.apply_event(_event(tasks.pop(number, task), REMOVED))
            case "reload":
                tasks.pop(number, None)
                followed.take(view, tasks.values())
            case "service":
                view = _view(2)
                view.service.spec_version = rng.randrange(2)
                view.service.spec.restart.condition = rng.choice(types.RestartCondition.values())
                followed.apply_event(control.WatchEvent(action=UPDATED, service=view.service, index=1))
        assert outcome(followed) == outcome(_Loaded(view, list(tasks.values()), update=update))


def test_many_tasks_are_only_counted() -> None:
    assert _Loaded(_view(500), []).lines(bars=True) == ["overall progress: 0 out of 500 tasks"]


class _Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_gets_bars_redrawn_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    out = _Terminal()
    screen = Screen(out)
    screen.show(_Loaded(_view(1), [_task("t1", 1, types.TASK_STATE_ASSIGNED)]))
    screen.show(_Loaded(_view(1), [_task("t1", 1, types.TASK_STATE_ASSIGNED)]))
    screen.show(_Loaded(_view(1), [_task("t1", 1, types.TASK_STATE_RUNNING)]))
    assert out.getvalue() == (
        "\x1b[Joverall progress: 0 out of 1 tasks\n"
        f"1/1: assigned  [{'=' * 25}>{' ' * 25}]\n"
        "\x1b[2A\x1b[Joverall progress: 1 out of 1 tasks\n"
        f"1/1: running   [{'=' * 50}>]\n"
    )


def test_lines_are_truncated_on_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    out = _Terminal()
    Screen(out).show(_Loaded(_view(1), [_task("t1", 1, types.TASK_STATE_RUNNING)]))
    assert max(map(len, out.getvalue().splitlines())) < 40


LONG: Final = "no node fits: " + ", ".join(f"w{number} has no image registry/team/web" for number in range(9))


@pytest.mark.parametrize("columns", [40, 80])
def test_long_error_is_wrapped_completely(columns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("LINES", "24")
    out, tasks = _Terminal(), [_task("t1", 1, types.TASK_STATE_PENDING, LONG)]
    screen = Screen(out, wraps=True)
    screen.show(_Loaded(_view(1), tasks))
    first = out.getvalue().removeprefix("\x1b[J").splitlines()
    assert max(map(len, first)) < columns
    assert " ".join(" ".join(first).split()).endswith(LONG)
    screen.show(_Loaded(_view(1), [_task("t1", 1, types.TASK_STATE_RUNNING)]))
    assert f"\x1b[{len(first)}A\x1b[Joverall progress: 1" in out.getvalue()


def test_wrapped_errors_fit_the_terminal_height(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setenv("LINES", "10")
    out, tasks = _Terminal(), [_task(f"t{n}", n, types.TASK_STATE_PENDING, LONG) for n in (1, 2, 3)]
    Screen(out, wraps=True).show(_Loaded(_view(3), tasks))
    rows = out.getvalue().splitlines()
    assert len(rows) == 9
    assert [row[:3] for row in rows if row[1:2] == "/"] == ["1/3", "2/3", "3/3"]


def test_terminal_keeps_the_error_after_the_task_restarts() -> None:
    convergence = _Loaded(_view(1), [])
    for event in _crash_events(2, runs=True):
        convergence.apply_event(event)
        if event.task.meta.version == 23:
            assert convergence.lines(bars=True)[1] == f"1/1: running   after it failed: {WHY}"


def _scope(
    id_: str, phase: types.RotationPhase.ValueType, *epochs: int, again: bool = False
) -> types.KeyScope:
    """Return a key scope. The current epoch is the second last during prepare, and otherwise the last."""
    scope = types.KeyScope(meta=types.Meta(id=id_), phase=phase, again=again)
    prepared = phase == types.ROTATION_PHASE_PREPARE
    current = epochs[-2] if prepared else epochs[-1]
    for number in epochs:
        role = types.EPOCH_ROLE_CURRENT if number == current else types.EPOCH_ROLE_PREVIOUS
        scope.epochs.add(number=number, role=types.EPOCH_ROLE_NEXT if number > current else role)
    return scope


STABLE, PREPARE = types.ROTATION_PHASE_STABLE, types.ROTATION_PHASE_PREPARE
SWITCH, RETIRE = types.ROTATION_PHASE_SWITCH, types.ROTATION_PHASE_RETIRE


def _with_keys(host: Host, *scopes: types.KeyScope) -> FakeSwarm:
    fake = host.manager()
    views = [control.KeyView(scope=scope, name=f"the {scope.meta.id}") for scope in scopes]
    fake.answers["ListKeys"] = [control.ListKeysResponse(keys=views)]
    fake.answers["RotateKeys"] = [control.RotateKeysResponse(scopes=[scope.meta.id for scope in scopes])]
    return fake


def _change(fake: FakeSwarm, scope: types.KeyScope) -> None:
    fake.events.put(control.WatchEvent(action=UPDATED, key_scope=scope))


def test_rotate_shows_the_three_steps(host: Host) -> None:
    fake = _with_keys(host, _scope("net", STABLE, 3))
    _change(fake, _scope("net", STABLE, 3, again=True))
    _change(fake, _scope("net", PREPARE, 3, 4))
    _change(fake, _scope("net", SWITCH, 3, 4))
    _change(fake, _scope("net", RETIRE, 3, 4))
    _change(fake, _scope("net", STABLE, 4))
    result = host.swarmnet("key", "rotate", "--network", "net")
    assert (result.status, result.err) == (0, "")
    assert result.out.splitlines() == [
        "overall progress: 0 out of 1 scopes",
        "the net: waiting to start",
        "the net: prepare: every node installs epoch 4",
        "the net: switch: every node sends with epoch 4",
        "the net: retire: every node drops epoch 3",
        "overall progress: 1 out of 1 scopes",
        "the net: done: epoch 4 is in use",
        "verify: Keys rotated",
    ]
    assert fake.requests["RotateKeys"] == [control.RotateKeysRequest(ref="net")]


def test_rotate_waits_for_its_own_rotation_after_one_in_progress(host: Host) -> None:
    fake = _with_keys(host, _scope("net", SWITCH, 3, 4))
    fake.answers["ListKeys"][0].keys[0].scope.CopyFrom(_scope("net", PREPARE, 3, 4))
    _change(fake, _scope("net", STABLE, 4, again=True))
    _change(fake, _scope("net", PREPARE, 4, 5))
    _change(fake, _scope("net", STABLE, 5))
    assert "the net: done: epoch 5 is in use" in host.swarmnet("key", "rotate").out
    assert fake.events.empty()


def test_rotate_completes_if_the_network_is_removed(host: Host) -> None:
    fake = _with_keys(host, _scope("gossip", STABLE, 1), _scope("net", STABLE, 3))
    _change(fake, _scope("gossip", STABLE, 2))
    fake.events.put(control.WatchEvent(action=REMOVED, key_scope=_scope("net", STABLE, 3)))
    result = host.swarmnet("key", "rotate")
    assert result.status == 0
    assert "the net: removed\n" in result.out


def test_rotate_detached_prints_the_scopes(host: Host) -> None:
    _with_keys(host, _scope("gossip", STABLE, 1), _scope("net", STABLE, 3))
    assert host.swarmnet("key", "rotate", "-d").out == "gossip\nnet\n"
