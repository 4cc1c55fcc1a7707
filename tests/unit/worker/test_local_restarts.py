"""Which tasks a worker without a leader starts again, when, and what it reports."""

import asyncio
import shutil
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.unit.worker.test_worker_agent import ENDPOINT, NET, TASK, Bench, assigned, task

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.types_pb2 import TASK_STATE_FAILED as FAILED
from swarmnet.api.v1.types_pb2 import TASK_STATE_PREPARING as PREPARING
from swarmnet.api.v1.types_pb2 import TASK_STATE_RUNNING as RUNNING
from swarmnet.core.orchestrator.leader_contact import Alone, Connected, Refused, Unconfirmed
from swarmnet.worker.common.agent import Agent
from swarmnet.worker.common.assignment import needed_images, split_assignment
from swarmnet.worker.orchestrator.assigned import TaskAssignment
from swarmnet.worker.orchestrator.local_restarts import history_files
from swarmnet.worker.orchestrator.local_restarts.history import History
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.local_restarts.restarter import Restarter
from swarmnet.worker.orchestrator.reconciler import TaskReconciler

RUN_ONCE = [{"stateful": True}, {"addresses": [{"network": NET}]}]

MOUNT = {"source": "/srv", "target": "/data"}
REJECTION = {"state": types.TASK_STATE_REJECTED}
HOST_FAULT = {**REJECTION, "host_fault": True}
BECAUSE = "not restarted, because"
BY_CONDITION = f"{BECAUSE} its --restart-condition does not allow it"
WITHOUT_FILES = f"{BECAUSE} this worker no longer has its secrets or configs"


class Worker:
    """An agent whose passes the test runs, on the test's clock."""

    def __init__(self, folder, ping=lambda: asyncio.sleep(0)):
        self.ping, self.lag_s, self.examinations = ping, 0, 0
        self.bench, self.folder, self.now = Bench(folder / "endpoints.json"), folder / "histories", 1e9
        self.tasks, self.woken = self.bench.tasks, asyncio.Event()
        self.tasks.has_exited = lambda _: False
        self.adopted, self.adopted_run = None, 0
        self.storage = asyncio.get_running_loop().create_future()
        self._start_process()

    def _start_process(self):
        self.reported = None
        self.restarter = Restarter(
            HistoryFiles(self.folder),
            self._find_shared,
            self.woken.set,
            self.ping,
            state_since=lambda _: self.now - self.lag_s,
            adopted_run=lambda id_: self.adopted_run if self.tasks.specs[id_] is self.adopted else None,
        )
        tasks = TaskReconciler(self.tasks, lambda: None, self.restarter)
        self.agent = Agent(
            self.bench.network, tasks, lambda all_, _: setattr(self, "reported", all_[TASK]), external=None
        )

    async def _find_shared(self, _):
        self.examinations += 1
        return await self.storage

    async def run_alone(self, earlier=0, service_id="s", **spec):
        self.assignment = dispatcher.Assignment(node_id="n", tasks=[task(service_id=service_id, spec=spec)])
        self.assignment.tasks[0].earlier_attempts.count = earlier
        await self.connect()
        self.restarter.set_contact(Alone())
        await self.wait(0)

    async def connect(self):
        self.restarter.set_contact(Connected())
        self.agent.assign(self.assignment)
        await self.wait(0)
        await self.wait(0)  # a ping takes a turn of the event loop to start, and one to end

    async def restart(self, finds_run=None):
        """Start the next process, which adopts the latest run unless `finds_run` names an earlier one."""
        self.adopted = self.tasks.specs[TASK]
        self.adopted_run = self.adopted.run_number if finds_run is None else finds_run
        self._start_process()
        self.restarter.set_contact(Alone())
        self.agent.resume(self.assignment)
        await self.wait(0)

    async def is_woken(self):
        """Report whether the restarter asks for a pass, once its inquiries have had their turns."""
        for _ in range(5):
            await asyncio.sleep(0)
        was_set = self.woken.is_set()
        self.woken.clear()
        return was_set

    @property
    def outlook(self):
        return self.agent.own_tasks()[0].task.message.partition("; ")[2]

    async def wait(self, seconds):
        """Let time pass, and report whether the task then runs."""
        self.now += seconds
        for _ in range(2):
            await self.agent.reconcile(self.now)
            await asyncio.sleep(0)
        return self.tasks.is_alive(TASK)

    async def end(self, state=FAILED, message="boom", **fields):
        self.tasks.known[TASK] = dispatcher.TaskStatus(task_id=TASK, state=state, message=message, **fields)
        await self.wait(0)

    async def survives_crash(self):
        await self.end()
        return await self.wait(10)


@pytest.fixture
async def worker(tmp_path):
    return Worker(tmp_path)


@pytest.mark.parametrize(("delay_s", "wait_s"), [(0, 3), (20, 20)])
async def test_task_restarts_after_its_delay_and_only_the_count_is_reported(worker, delay_s, wait_s):
    await worker.run_alone(restart={"delay": {"seconds": delay_s}})
    await worker.wait(7)
    await worker.end()
    assert worker.restarter.next_deadline(worker.now) == worker.now + wait_s
    assert not await worker.wait(wait_s - 0.5)
    assert (worker.reported.state, worker.agent.own_tasks()[0].task.state) == (PREPARING, FAILED)
    assert (worker.reported.task_id, worker.reported.HasField("local_restarts")) == (TASK, False)
    assert worker.restarter.next_deadline(worker.now + 0.5) is None
    assert await worker.wait(0.5)
    assert worker.examinations == 0
    counted = worker.reported.local_restarts
    assert worker.reported.state == RUNNING
    assert (counted.count, counted.cause, counted.shortest_runs_s) == (1, "boom", [7])


async def test_end_is_reported_if_a_leader_returns_during_the_delay(worker):
    await worker.run_alone()
    await worker.end()
    await worker.connect()
    assert not await worker.wait(60)
    assert worker.reported.state == FAILED


@pytest.mark.parametrize(
    ("options", "end", "outlook"),
    [
        ({"mode": types.SERVICE_MODE_REPLICATED_JOB}, {}, "only a leader continues a job"),
        ({"service_id": ""}, {}, ""),
        ({"restart": {"condition": types.RESTART_CONDITION_NONE}}, {}, BY_CONDITION),
        (
            {"restart": {"condition": types.RESTART_CONDITION_ON_FAILURE}},
            {"state": types.TASK_STATE_COMPLETE},
            BY_CONDITION,
        ),
        (
            {"restart": {"max_attempts": 2}, "earlier": 2},
            {},
            f"{BECAUSE} it has used up --restart-max-attempts 2",
        ),
        ({"secrets": [{"id": "lost"}]}, {}, WITHOUT_FILES),
        ({"configs": [{"id": "lost"}]}, {}, WITHOUT_FILES),
        ({}, {"state": types.TASK_STATE_SHUTDOWN}, f"{BECAUSE} it was stopped"),
        ({}, {"host_restarted": True}, f"{BECAUSE} it was stopped"),
    ],
)
async def test_end_that_may_not_be_repaired_is_reported(worker, options, end, outlook):
    await worker.run_alone(**options)
    await worker.end(**end)
    assert not await worker.wait(60)
    assert (worker.reported.state, worker.outlook) == (end.get("state", FAILED), outlook)
    await worker.connect()
    assert worker.outlook == ""


@pytest.mark.parametrize(("age", "restarts"), [(-1, False), (1, True)])
async def test_task_stays_down_if_a_newer_task_has_its_address(worker, monkeypatch, age, restarts):
    worker.assignment, gossip = assigned(task(NET, service_id="s")), worker.bench.gossip
    monkeypatch.setattr("swarmnet.worker.network.reconciler.number_of", lambda _: 5)
    await worker.connect()
    ((own, _),) = gossip.published[NET]
    worker.restarter.set_contact(Alone())
    await worker.end()
    gossip.remote = (replace(ENDPOINT, ip=own.ip, number=own.number - age),)
    assert await worker.wait(10) == bool(gossip.published[NET]) == restarts
    assert ("another node" in worker.agent.own_tasks()[0].task.message) != restarts
    await worker.connect()
    assert worker.reported.state == (RUNNING if restarts else FAILED)


async def test_task_that_was_told_to_stop_stays_down(worker):
    await worker.run_alone()
    worker.assignment.tasks[0].task.desired_state = types.TASK_STATE_SHUTDOWN
    await worker.restart()
    assert not await worker.survives_crash()
    assert worker.agent.own_tasks()[0].task.message == "boom"


@pytest.mark.parametrize(("has_session", "wait_s"), [(False, 1), (True, 3)])
async def test_delay_counts_from_the_end_but_a_leader_gets_time_to_answer(tmp_path, has_session, wait_s):
    worker = Worker(tmp_path, asyncio.Event().wait)
    await worker.run_alone()
    if has_session:
        await worker.connect()
    worker.lag_s = 4
    await worker.end()
    assert worker.restarter.next_deadline(worker.now) == worker.now + wait_s


async def test_slow_pass_does_not_shorten_the_delay(worker):
    crashed_at = asyncio.get_running_loop().time()
    worker.now, worker.lag_s = crashed_at - 4, -5
    await worker.run_alone()
    await worker.end()
    assert worker.restarter.next_deadline(worker.now) >= crashed_at + 5


@pytest.mark.parametrize("depart", [Agent.withdraw, Agent.prepare_to_leave])
async def test_nothing_restarts_on_a_departing_host(worker, depart):
    await worker.run_alone()
    departing = asyncio.create_task(depart(worker.agent))
    await asyncio.sleep(0)
    assert not await worker.survives_crash()
    departing.cancel()


async def test_limit_covers_the_managers_attempts_and_survives_the_worker(worker):
    await worker.run_alone(earlier=1, restart={"max_attempts": 3})
    assert await worker.survives_crash()
    await worker.restart()
    assert await worker.survives_crash()
    await worker.restart()
    assert not await worker.survives_crash()
    assert "--restart-max-attempts 3" in worker.agent.own_tasks()[0].task.message
    await worker.connect()
    assert (worker.reported.state, worker.reported.local_restarts.count) == (FAILED, 2)


async def die_during_restart(worker, *, is_launched):
    """Crash the task, and end the worker once it has counted the restart. The next one finds an end."""
    await worker.end()
    end, number = worker.tasks.known[TASK], worker.tasks.specs[TASK].run_number
    worker.now += 10
    await worker.agent.reconcile(worker.now)
    assert worker.restarter.restarts_of(TASK).count == number + 1
    worker.tasks.known[TASK] = end
    await worker.restart(finds_run=None if is_launched else number)


@pytest.mark.parametrize("earlier", [0, 1])
@pytest.mark.parametrize("is_launched", [False, True])
async def test_worker_that_dies_during_a_restart_counts_each_end_once(worker, earlier, is_launched):
    ends = earlier + 1 + is_launched
    await worker.run_alone(restart={"max_attempts": ends})
    for _ in range(earlier):
        assert await worker.survives_crash()
    await die_during_restart(worker, is_launched=is_launched)
    assert await worker.wait(10)
    await worker.connect()
    assert worker.reported.local_restarts.count == ends


async def test_leader_hears_of_no_restart_that_died_with_the_worker(worker):
    await worker.run_alone()
    await die_during_restart(worker, is_launched=False)
    await worker.connect()
    assert (worker.reported.state, worker.reported.local_restarts.count) == (FAILED, 0)


@pytest.mark.parametrize(
    ("seen", "found", "adopted_run", "count"),
    [
        pytest.param([], {"state": FAILED}, 0, 0, id="never launched"),
        pytest.param([], {"state": FAILED}, 1, 1, id="ended without a worker"),
        pytest.param([], {"state": PREPARING}, 0, 1, id="starting"),
        pytest.param([], REJECTION, None, 1, id="rejected by this worker"),
        pytest.param([{"state": RUNNING}], {"state": FAILED}, 0, 1, id="seen running"),
        pytest.param([REJECTION], {"state": FAILED}, 0, 1, id="rejected without a trace"),
        pytest.param([HOST_FAULT], {"state": FAILED}, 0, 0, id="host fault without a trace"),
        pytest.param([HOST_FAULT], HOST_FAULT, 0, 1, id="host fault, which will not count"),
    ],
)
def test_only_a_restart_without_an_outcome_is_taken_back(seen, found, adopted_run, count):
    history = History(ended_at=1).restarted(types.Task(), TaskStatus(state=FAILED), 0)
    for status in (TaskStatus(**each) for each in seen):
        history = history.observe(status, 2)
        if status.host_fault:
            history = history.restarted(types.Task(), status, 0)
    history = replace(history, was_reported=True).without_lost_restart(TaskStatus(**found), adopted_run)
    assert (history.restarts.count, history.was_reported) == (count, True)


async def test_attempts_outside_the_window_do_not_count(worker):
    await worker.run_alone(restart={"max_attempts": 1, "window": {"seconds": 60}})
    assert await worker.survives_crash()
    await worker.wait(60)
    assert await worker.survives_crash()
    assert not await worker.survives_crash()


@pytest.mark.parametrize("spec", [{}, *RUN_ONCE])
@pytest.mark.parametrize("past", ["withheld", "sent", "unknown"])
async def test_task_that_must_run_once_restarts_only_if_no_leader_can_know_of_its_end(worker, spec, past):
    await worker.run_alone(**spec)
    await worker.end()
    if past == "sent":
        await worker.connect()
    elif past == "unknown":
        shutil.rmtree(worker.folder)
    await worker.restart()
    assert await worker.wait(60) == (restarts := not spec or past == "withheld")
    reason = f"{BECAUSE} a manager may know that it ended, and it must never run twice"
    assert worker.outlook == ("" if restarts else reason)


async def test_task_that_became_stateful_stays_down_if_an_earlier_end_was_reported(worker):
    await worker.run_alone()
    await worker.end()
    await worker.connect()
    await worker.restart()
    assert await worker.wait(60)
    worker.assignment.tasks[0].task.spec.stateful = True
    await worker.restart()
    assert not await worker.survives_crash()


async def test_stateful_task_stays_down_if_the_report_of_its_end_could_not_be_saved(worker, monkeypatch):
    await worker.run_alone(stateful=True)
    await worker.end()
    with monkeypatch.context() as patch:
        patch.setattr(history_files, "replace_file", Mock(side_effect=OSError("the disk is full")))
        await worker.connect()
    await worker.restart()
    assert not await worker.wait(60)


async def test_history_is_private_and_ends_with_the_assignment(worker):
    await worker.run_alone()
    assert await worker.survives_crash()
    assert (worker.folder.stat().st_mode & 0o777, len(list(worker.folder.iterdir()))) == (0o700, 1)
    await worker.end()
    worker.restarter.review(TaskAssignment(), {}, worker.now)
    assert (worker.restarter.restarts_of(TASK), list(worker.folder.iterdir())) == (None, [])
    assert worker.restarter.next_deadline(worker.now) is None


@pytest.mark.parametrize(("has_run", "ran_s"), [(True, 9), (False, 0)])
async def test_run_is_timed_from_its_first_sign_of_running_to_its_end(worker, has_run, ran_s):
    await worker.run_alone()
    await worker.end()
    await worker.wait(4.5)
    await worker.agent.reconcile(worker.now + 0.5)
    for state in (PREPARING, *[RUNNING] * has_run):
        worker.now += 100
        await worker.end(state)
    worker.now += 4
    await worker.restart()
    worker.now += 5
    await worker.end(message="")
    assert await worker.wait(10)
    counted = worker.agent.own_tasks()[0].task.local_restarts
    assert (counted.cause, counted.shortest_runs_s) == ("the command ended", [0, ran_s])


@pytest.mark.parametrize("spec", [{}, *RUN_ONCE])
@pytest.mark.parametrize("expected", [TASK, "an-older-task"])
async def test_after_a_restore_a_task_restarts_unless_it_may_run_twice(worker, spec, expected):
    await worker.run_alone(**spec)
    worker.restarter.set_contact(Unconfirmed(frozenset([expected])))
    restarts = await worker.survives_crash()
    assert restarts == (not spec or expected == TASK)
    reason = f"{BECAUSE} the restored swarm does not expect it on this node, and it must never run twice"
    assert worker.outlook == ("" if restarts else reason)


async def test_refused_worker_gives_up_a_restart(worker):
    await worker.run_alone()
    await worker.end()
    worker.restarter.set_contact(Refused())
    assert not await worker.wait(60)
    assert worker.reported.state == FAILED


@pytest.mark.parametrize("is_alive", [False, True])
async def test_end_is_sent_only_on_a_session_that_answers(tmp_path, is_alive):
    answer = asyncio.Event()
    worker = Worker(tmp_path, answer.wait)
    await worker.run_alone(stateful=True)
    await worker.connect()
    await worker.end()
    assert worker.reported.state == PREPARING
    if is_alive:
        worker.woken.clear()
        answer.set()
        assert await worker.is_woken()
    await worker.wait(5)
    assert worker.reported.state == (FAILED if is_alive else RUNNING)


async def test_restarted_worker_first_looks_for_a_leader(worker):
    await worker.run_alone()
    await worker.end()
    worker.now += 60
    await worker.restart()
    assert [await worker.wait(2), await worker.wait(1)] == [False, True]


async def test_task_that_cannot_start_backs_off(worker):
    await worker.run_alone()
    waits = []
    for _ in range(7):
        await worker.end(types.TASK_STATE_REJECTED)
        waits.append(worker.restarter.next_deadline(worker.now) - worker.now)
        assert await worker.wait(waits[-1])
    assert waits == [5, 6, 12, 24, 48, 60, 60]


async def test_stateful_task_restarts_if_its_first_start_fails(worker):
    worker.assignment = dispatcher.Assignment(
        node_id="n", tasks=[task(service_id="s", spec={"stateful": True})]
    )
    worker.agent.assign(worker.assignment)
    await worker.agent.reconcile(worker.now)
    worker.restarter.set_contact(Alone())
    await worker.end(types.TASK_STATE_REJECTED)
    assert await worker.wait(10)


async def test_every_ended_task_restarts_among_running_ones(worker):
    await worker.run_alone()
    for number in range(40):
        worker.assignment.tasks.append(task(service_id="s", meta={"id": f"{number:025}"}))
    await worker.connect()
    worker.restarter.set_contact(Alone())
    for task_id in (ended := [f"{number:025}" for number in range(0, 40, 2)]):
        worker.tasks.known[task_id] = TaskStatus(task_id=task_id, state=FAILED)
    await worker.wait(0)
    await worker.wait(10)
    assert all(map(worker.tasks.is_alive, ended))


async def test_ends_are_dated_in_unix_time_for_the_managers(worker):
    worker.now, before = asyncio.get_running_loop().time(), time.time()
    await worker.run_alone(restart={"max_attempts": 3, "window": {"seconds": 60}})
    assert await worker.survives_crash()
    (ended_at,) = worker.reported.local_restarts.attempts.ended_at
    assert before - 1 < ended_at < time.time() + 1


async def test_crashes_do_not_back_off(worker):
    await worker.run_alone()
    assert await worker.survives_crash()
    await worker.end()
    assert worker.restarter.next_deadline(worker.now) == worker.now + 5


@pytest.mark.parametrize("shared", ["", "/data is shared"])
async def test_task_restarts_only_once_its_storage_is_known_to_be_local(worker, shared):
    await worker.run_alone(mounts=[MOUNT])
    assert not await worker.survives_crash()
    assert (worker.reported.state, worker.outlook) == (PREPARING, "waiting for its mounts to be examined")
    worker.woken.clear()
    worker.storage.set_result(shared)
    assert await worker.is_woken()
    assert await worker.wait(0) == (not shared)
    assert (worker.outlook, worker.examinations) == (shared and f"{BECAUSE} {shared}", 1)


async def test_task_stays_down_if_its_mounts_cannot_be_examined(worker):
    await worker.run_alone(mounts=[MOUNT])
    worker.storage.set_exception(OSError("no engine"))
    assert not await worker.survives_crash()
    assert worker.outlook == f"{BECAUSE} its mounts cannot be examined: no engine"


async def test_examination_that_a_leader_made_needless_is_repeated_without_it(worker):
    await worker.run_alone(mounts=[MOUNT])
    await worker.end()
    await worker.connect()
    worker.storage = asyncio.get_running_loop().create_future()
    worker.storage.set_result("")
    worker.restarter.set_contact(Alone())
    await worker.wait(0)
    assert await worker.wait(10)


async def test_mounts_are_examined_again_after_each_end(worker):
    await worker.run_alone(mounts=[MOUNT])
    worker.storage.set_result("")
    await worker.end()
    await worker.agent.reconcile(worker.now + 10)  # no pass sees the new run before it ends
    assert worker.tasks.is_alive(TASK)
    worker.storage = asyncio.get_running_loop().create_future()
    worker.storage.set_result("/d is shared")
    assert not await worker.survives_crash()


@pytest.mark.parametrize("ending", ["answer", "shared", "unassigned", "closed"])
async def test_inquiries_are_cancelled_once_nothing_waits_for_them(tmp_path, ending):
    answer = asyncio.get_running_loop().create_future()

    async def ping():
        await answer

    worker = Worker(tmp_path, ping)
    await worker.run_alone(mounts=[MOUNT])
    await worker.connect()
    await worker.end()
    if ending == "answer":
        answer.set_result(None)
        await worker.wait(0)
    elif ending == "shared":
        worker.storage.set_result("/data is shared")
        await worker.wait(0)
    elif ending == "unassigned":
        worker.restarter.review(TaskAssignment(), {}, worker.now)
    else:
        worker.restarter.close()
    await worker.is_woken()
    assert (worker.storage.done(), answer.done()) == (True, True)


async def test_answer_on_an_earlier_session_proves_nothing_about_the_next(tmp_path):
    answer = asyncio.Event()
    worker = Worker(tmp_path, answer.wait)
    await worker.run_alone(stateful=True)
    await worker.connect()
    await worker.end()
    answer.set()
    await worker.is_woken()
    answer.clear()
    worker.restarter.set_contact(Alone())
    await worker.connect()
    assert worker.reported.state == PREPARING


async def test_overdue_restart_waits_briefly_for_the_next_session(worker):
    await worker.run_alone()
    await worker.connect()
    await worker.is_woken()
    worker.restarter.set_contact(Alone())
    assert await worker.is_woken()
    worker.lag_s = 60
    await worker.end()
    worker.restarter.set_contact(Alone())  # each failed attempt repeats it
    assert not await worker.is_woken()
    assert [await worker.wait(0.25), worker.outlook] == [False, "it restarts after its delay"]
    assert await worker.wait(0.25)


async def test_managers_are_told_while_a_restarted_task_gets_no_requests(worker):
    await worker.run_alone()
    assert await worker.survives_crash()
    assert worker.reported.hint == ""
    await worker.end(PREPARING)
    assert worker.reported.hint == "it is starting again, and gets no requests until it is healthy"


def test_image_of_an_outdated_task_is_kept_for_its_restart():
    tasks = [task(spec={"image": "app:1"})]
    assignment = dispatcher.Assignment(tasks=tasks, kept_images=["app:3"], has_kept_images=True)
    assert needed_images(assignment) == {"app:1", "app:3"}


async def test_delay_that_ends_during_a_pass_brings_the_next_pass(worker):
    await worker.run_alone()
    await worker.wait(7)
    await worker.end()
    began, (_, assignment) = worker.now, split_assignment(worker.assignment)
    worker.restarter.review(assignment, worker.tasks.statuses(), began + 10)  # after a slow data path
    assert worker.restarter.due == {TASK}
    assert began < worker.restarter.next_deadline(began) <= began + 10
    assert worker.restarter.next_deadline(began + 10) is None


def test_host_fault_uses_no_attempt():
    task = types.Task(spec={"restart": {"max_attempts": 1}})
    fault = TaskStatus(state=types.TASK_STATE_REJECTED, host_fault=True)
    history = History().restarted(task, TaskStatus(state=FAILED), 0)
    assert not history.obstacle(task, fault, earlier=types.RestartAttempts(), blob_ids=(), boot_time=0)
    assert history.restarted(task, fault, 0).restarts == history.restarts
