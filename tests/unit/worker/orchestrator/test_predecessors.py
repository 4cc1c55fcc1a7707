"""A task waits on its node for the tasks that still occupy its slot or volume."""

import asyncio

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process import test_executor
from tests.unit.worker.orchestrator.process.test_executor import namespace
from tests.unit.worker.test_worker_agent import assigned, bench, task

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.common import agent
from swarmnet.worker.orchestrator.predecessors import Claim, Occupants

__all__ = ["bench", "namespace"]

OLD, NEW = "o" * 25, "w" * 25
RUNNING, SHUTDOWN, REMOVE = types.TASK_STATE_RUNNING, types.TASK_STATE_SHUTDOWN, types.TASK_STATE_REMOVE
DATA = frozenset({"data"})
MOUNT = types.Mount(type=types.MOUNT_TYPE_VOLUME, source="data", target="/srv")


def database(id_, **fields):
    return task(meta=types.Meta(id=id_), service_id="s", spec=types.ServiceSpec(mounts=[MOUNT]), **fields)


@pytest.mark.parametrize(
    ("old", "desired", "start_first", "waits"),
    [
        pytest.param(Claim("web.1", "s"), None, False, True, id="orphan"),
        pytest.param(Claim("web.1"), None, False, True, id="earlier-release"),
        pytest.param(Claim("web.1", "s"), SHUTDOWN, False, True, id="stopping"),
        pytest.param(Claim("web.2", "s", DATA), None, False, False, id="other-slot"),
        pytest.param(Claim("web.1", "s", DATA), RUNNING, True, False, id="start-first"),
        pytest.param(Claim("web.1", "s"), None, True, False, id="start-first-orphan"),
        pytest.param(Claim("web.1", "s", DATA), None, True, True, id="start-first-orphan-on-volume"),
        pytest.param(Claim("web.2", "x", DATA), REMOVE, False, True, id="recreated"),
        pytest.param(Claim("web.1", "x", DATA), RUNNING, False, True, id="recreated-before-cleanup"),
        pytest.param(Claim("web.1", "x"), REMOVE, False, False, id="recreated-without-volume"),
        pytest.param(Claim("php.1", "x", DATA), SHUTDOWN, False, False, id="shared-volume"),
    ],
)
def test_which_tasks_delay_a_start(old, desired, start_first, waits):
    new = database(NEW).task
    new.spec.replicas = 2
    if start_first:
        new.spec.update.order = types.UPDATE_ORDER_START_FIRST
    occupants = Occupants({OLD: old}, {OLD: types.Task(desired_state=desired)} if desired else {})
    assert occupants.find_blocker(new, "web.1") == (OLD if waits else "")


async def test_successor_waits_for_an_orphan_whose_logs_are_kept(bench):
    await bench.after(assigned(database(OLD)))
    returned = assigned(database(NEW))
    returned.ended_tasks.append(OLD)
    statuses, _ = await bench.after(returned)
    assert (bench.tasks.stopped, list(bench.tasks.specs)) == ([OLD], [OLD])
    assert OLD in statuses[NEW].message
    bench.tasks.becomes(OLD, SHUTDOWN)
    statuses, _ = await bench.after(returned)
    assert statuses[NEW].state == RUNNING
    assert OLD in bench.tasks.known


@pytest.mark.parametrize("recorded", [True, False])
async def test_task_in_a_silent_engine_is_neither_stopped_nor_succeeded(bench, recorded):
    bench.tasks.ready, bench.tasks.knows_all_claims = False, recorded
    bench.tasks.claims = lambda: {OLD: Claim("web.1", "s")} if recorded else {}
    statuses, _ = await bench.after(assigned(database(OLD, desired_state=SHUTDOWN), database(NEW), task()))
    for id_ in (OLD, NEW):
        assert statuses[id_].state == types.TASK_STATE_PREPARING
        assert "container engine" in statuses[id_].message
    assert list(bench.tasks.specs) == [task().task.meta.id]


async def test_leaving_waits_for_tasks_with_data_and_reports_no_end(bench):
    await bench.after(assigned(database(OLD), task()))
    leaving = asyncio.create_task(bench.agent.prepare_to_leave())
    await until(lambda: bench.tasks.stopped)
    assert (set(bench.tasks.stopped), leaving.done()) == ({OLD}, False)
    bench.tasks.becomes(OLD, SHUTDOWN)
    bench.agent.wake()
    assert await asyncio.wait_for(leaving, TIMEOUT_S)
    assert {bench.reports.get_nowait()[0][OLD].state for _ in range(bench.reports.qsize())} == {RUNNING}


async def test_leaving_is_not_confirmed_if_a_task_does_not_stop(bench, monkeypatch):
    monkeypatch.setattr(agent, "_STOP_TIMEOUT_S", 0.01)
    stuck = database(OLD)
    stuck.task.spec.stop_grace_period.FromSeconds(0)
    await bench.after(assigned(stuck))
    assert not await bench.agent.prepare_to_leave()


@pytest.mark.root
async def test_adopted_process_keeps_its_claim_until_it_has_exited(tmp_path, namespace):
    node = test_executor.Bench(tmp_path, namespace)
    node.start("sleep", "999", mounts=[MOUNT])
    await node.reached(RUNNING)
    await node.executor.close()
    executor = node.make()
    await executor.adopt()
    executor.forget(test_executor.TASK)
    while_stopping = executor.claims()
    await executor.forget_all()
    await executor.close()
    assert (while_stopping, executor.claims()) == ({test_executor.TASK: Claim("web.1", "", DATA)}, {})


@pytest.mark.parametrize(("replicas", "blocker"), [(1, "old"), (2, "")])
def test_single_writer_of_a_directory_waits_for_its_orphan_despite_start_first(replicas, blocker):
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source="/srv/db")
    spec = types.ServiceSpec(replicas=replicas, mounts=[mount], update={"order": "UPDATE_ORDER_START_FIRST"})
    new = types.Task(meta={"id": "new"}, service_id="s", spec=spec, desired_state=RUNNING)
    assert Occupants({"old": Claim("web.1", "s")}, {"new": new}).find_blocker(new, "web.1") == blocker
