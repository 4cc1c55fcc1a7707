"""Workers' hints about their own tasks, which last as long as the task and the session."""

import pytest
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import assigned, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.task_display import shown_state
from swarmnet.core.orchestrator.task_reasons import NetworkHint
from swarmnet.core.schema import new_state
from swarmnet.manager.dispatcher.hints import Hints


def task(id_: str, node_id: str) -> types.Task:
    return types.Task(meta=types.Meta(id=id_), node_id=node_id, state=types.TASK_STATE_RUNNING)


def status(id_: str, hint: str = "") -> dispatcher.TaskStatus:
    return dispatcher.TaskStatus(task_id=id_, state=types.TASK_STATE_RUNNING, hint=hint)


def test_hint_lasts_until_it_is_replaced_or_the_session_ends() -> None:
    state = new_state()
    first, second = task("t1", "node-w1"), task("t2", "node-w2")
    local.fill(state, first, second)
    hints = Hints(state)
    hints.update("node-w1", [status("t1", "deaf"), status("t2", "not mine"), status("t3", "nobody's")])
    assert (hints.of(first), hints.of(second)) == ("deaf", "")
    hints.update("node-w1", [status("t9")])
    assert hints.of(first) == "deaf"
    hints.update("node-w1", [status("t1")])
    assert hints.of(first) == ""
    hints.update("node-w1", [status("t1", "x" * 1000)])
    assert len(hints.of(first)) == 300
    ended = types.Task()
    ended.CopyFrom(first)
    ended.state = types.TASK_STATE_FAILED
    assert hints.of(ended) == ""
    hints.forget("node-w1")
    assert hints.of(first) == ""


@pytest.mark.parametrize(
    ("count", "who"), [(1, "node w0"), (2, "nodes w0, w1"), (5, "nodes w0, w1, w2 and 2 more")]
)
def test_stopping_task_names_the_nodes_that_it_waits_for(count, who):
    state, stopping = new_state(), task("t1", "node-w9")
    nodes = [types.Node(meta=types.Meta(id=f"node-w{n}"), hostname=f"w{n}") for n in range(count)]
    local.fill(state, stopping, *nodes)
    hints, waiting = Hints(state), status("t1")
    waiting.awaited_nodes.extend(each.meta.id for each in nodes)
    hints.update("node-w9", [waiting])
    assert hints.of(stopping) == f"waiting for {who} to stop sending new connections"


async def test_hints_change_without_a_commit() -> None:
    async with running() as bench:
        await bench.put(assigned("t1", "node-w1"), assigned("t2", "node-w1"))
        worker = bench.worker(1)
        await worker.until(lambda assignment: len(assignment.tasks) == 2)
        worker.report("t1", types.TASK_STATE_RUNNING)
        await bench.until(lambda: bench.task("t1").state == types.TASK_STATE_RUNNING)
        before = bench.task("t1")
        for hint in ("deaf", "", "deaf"):
            worker.say(tasks=dispatcher.TaskReport(statuses=[status("t1", hint)]))
        worker.report("t2", types.TASK_STATE_RUNNING)
        await bench.until(lambda: bench.task("t2").state == types.TASK_STATE_RUNNING)
        assert bench.service.hints.of(bench.task("t1")) == "deaf"
        assert bench.task("t1") == before
        worker.hang_up()
        await worker.ended()
        assert bench.service.hints.of(bench.task("t1")) == ""


async def test_worker_is_awaited_until_it_reports_its_tasks_in_this_session() -> None:
    async with running() as bench:
        replica = assigned("t1", "node-w1")
        replica.service_id = "svc-web"
        await bench.put(replica)
        worker = bench.worker(1)
        await worker.until(lambda assignment: len(assignment.tasks) == 1)
        assert not bench.service.has_reported("node-w1")
        worker.report("t1", types.TASK_STATE_RUNNING)
        await bench.until(lambda: bench.task("t1").state == types.TASK_STATE_RUNNING)
        assert bench.service.has_reported("node-w1")
        worker.hang_up()
        await worker.ended()
        assert not bench.service.has_reported("node-w1")


@pytest.mark.parametrize(
    ("hint", "flag", "expected"),
    [("any words", True, True), ("deaf", False, False)],
)
def test_incomplete_networking_is_recognized_by_its_flag(hint, flag, expected):
    local.fill(state := new_state(), first := task("t1", "node-w1"))
    hints = Hints(state)
    hints.update("node-w1", [dispatcher.TaskStatus(task_id="t1", hint=hint, network_incomplete=flag)])
    assert isinstance(hints.of(first), NetworkHint) is expected


async def test_reported_reason_is_stored_and_not_sent_back():
    async with running() as bench:
        await bench.put(assigned("t1", "node-w1"))
        worker = bench.worker(1)
        await worker.until(lambda assignment: len(assignment.tasks) == 1)
        starting = dispatcher.TaskStatus(
            task_id="t1",
            state=types.TASK_STATE_PREPARING,
            message="any words",
            reason=types.TASK_REASON_STARTING,
        )
        worker.say(tasks=dispatcher.TaskReport(statuses=[starting]))
        await bench.until(lambda: bench.task("t1").message)
        assert shown_state(bench.task("t1")) == "Starting"
        await bench.put(assigned("t2", "node-w1"))
        sent = await worker.until(lambda assignment: len(assignment.tasks) == 2)
        assert not any(each.task.reason or each.task.message_crc for each in sent.tasks)
