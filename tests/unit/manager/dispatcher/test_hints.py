"""Hints of nodes about their tasks: as long as both are there, and about no others."""

from __future__ import annotations

from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import assigned, running

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.manager.dispatcher.hints import Hints


def task(id_: str, node_id: str) -> types.Task:
    return types.Task(meta=types.Meta(id=id_), node_id=node_id, state=types.TASK_STATE_RUNNING)


def said(id_: str, hint: str = "") -> dispatcher.TaskStatus:
    return dispatcher.TaskStatus(task_id=id_, state=types.TASK_STATE_RUNNING, hint=hint)


def test_a_hint_lasts_until_the_node_says_otherwise_or_goes() -> None:
    state = new_state()
    first, second = task("t1", "node-w1"), task("t2", "node-w2")
    local.fill(state, first, second)
    hints = Hints(state)
    hints.hear("node-w1", [said("t1", "deaf"), said("t2", "not mine"), said("t3", "nobody's")])
    assert (hints.of(first), hints.of(second)) == ("deaf", "")
    hints.hear("node-w1", [said("t9")])
    assert hints.of(first) == "deaf"
    hints.hear("node-w1", [said("t1")])
    assert hints.of(first) == ""
    hints.hear("node-w1", [said("t1", "x" * 1000)])
    assert len(hints.of(first)) == 300
    ended = types.Task()
    ended.CopyFrom(first)
    ended.state = types.TASK_STATE_FAILED
    assert hints.of(ended) == ""
    hints.forget("node-w1")
    assert hints.of(first) == ""


async def test_hints_come_and_go_without_a_commit() -> None:
    async with running() as bench:
        await bench.put(assigned("t1", "node-w1"), assigned("t2", "node-w1"))
        worker = bench.worker(1)
        await worker.until(lambda assignment: len(assignment.tasks) == 2)
        worker.report("t1", types.TASK_STATE_RUNNING)
        await bench.until(lambda: bench.task("t1").state == types.TASK_STATE_RUNNING)
        before = bench.task("t1")
        for hint in ("deaf", "", "deaf"):
            worker.say(tasks=dispatcher.TaskReport(statuses=[said("t1", hint)]))
        worker.report("t2", types.TASK_STATE_RUNNING)
        await bench.until(lambda: bench.task("t2").state == types.TASK_STATE_RUNNING)
        assert bench.service.hints.of(bench.task("t1")) == "deaf"
        assert bench.task("t1") == before
        worker.hang_up()
        await worker.ended()
        assert bench.service.hints.of(bench.task("t1")) == ""
