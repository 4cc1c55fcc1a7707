"""`ServiceLogs` gathers lines from the nodes, in order and without duplicates."""

import asyncio
from collections.abc import Collection
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.control_api import FakeManagers, WatchContext, make_api, make_swarm
from tests.unit.local_raft import put, remove, service

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.store.state import State
from swarmnet.manager.control.node_queries import logs
from swarmnet.worker.orchestrator.log_queries import read_logs


class Nodes:
    """Fake nodes. Each task has one log line per timestamp in its list; w2 never responds."""

    def __init__(self, **written: list[int]) -> None:
        self.written = written

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        (node_id,) = node_ids
        if node_id == "node-w2":
            return {node_id: dispatcher.Answer(error="it is silent")}
        answer = dispatcher.Answer()
        for task in question.logs.tasks:
            times = self.written[task.task_id][task.position : task.position + 2]
            for at in times:
                answer.logs.lines.add(task_id=task.task_id).at.FromSeconds(at)
            answer.logs.next.add(task_id=task.task_id, position=task.position + len(times))
            answer.logs.more |= bool(times)
        return {node_id: answer}


async def read_incomplete(
    api: Any, request: control.ServiceLogsRequest, reason: str
) -> list[control.ServiceLogsPiece]:
    """Return the pieces that precede the request's failure."""
    pieces = []
    with pytest.raises(FailedPrecondition, match=f"the logs are incomplete: {reason}"):  # noqa: PT012
        async for piece in api.ServiceLogs(request, WatchContext()):
            pieces.append(piece)
    return pieces


async def test_lines_are_sorted_and_unresponsive_nodes_fail_the_request_at_its_end() -> None:
    swarm = make_swarm()
    for name, node in (("a", "w1"), ("b", "w1"), ("c", "w2"), ("d", "")):
        state = types.TASK_STATE_RUNNING if node else types.TASK_STATE_PENDING
        id_ = f"node-{node}" if node else ""
        put(
            swarm.state,
            types.Task(meta=types.Meta(id=name), service_id="svc-web", node_id=id_, state=state),
        )
    api = make_api(swarm, FakeManagers(), Nodes(a=[1, 4, 5], b=[2, 3]).ask)
    request = control.ServiceLogsRequest(ref="web")
    pieces = await read_incomplete(api, request, "no logs from node w2: it is silent")
    lines = [(line.task_id, line.at.seconds) for piece in pieces for line in piece.lines]
    assert lines == [("a", 1), ("b", 2), ("b", 3), ("a", 4), ("a", 5)]
    assert [w for piece in pieces for w in piece.warnings] == ["no logs from node w2: it is silent"]


class Writers:
    """Fake nodes whose finished tasks have long logs, and that send responses of the maximum size."""

    def __init__(self) -> None:
        self.asked = self.most = 0

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        self.asked += 1
        self.most = max(self.most, self.asked)
        await asyncio.sleep(0)
        answer = dispatcher.Answer()
        (task,) = question.logs.tasks
        if task.position < 2:  # the first response had room only for another task
            answer.logs.more = True
            if task.position:
                answer.logs.lines.add(task_id=task.task_id, data=b"x" * (1 << 20))
        answer.logs.next.add(task_id=task.task_id, position=min(task.position + 1, 2))
        self.asked -= 1
        return dict.fromkeys(node_ids, answer)


async def test_long_logs_are_split_to_fit_in_messages() -> None:
    swarm, nodes = make_swarm(), Writers()
    for number in range(50):
        task = types.Task(meta=types.Meta(id=f"t{number}"), service_id="svc-web", node_id=f"node-{number}")
        task.state = types.TASK_STATE_COMPLETE
        put(swarm.state, task)
    api = make_api(swarm, FakeManagers(), nodes.ask)
    sizes, tasks = [], set()
    async for piece in api.ServiceLogs(control.ServiceLogsRequest(ref="web"), WatchContext()):  # type: ignore[arg-type]
        sizes.append(piece.ByteSize())
        tasks |= {line.task_id for line in piece.lines}
    assert len(tasks) == 50
    assert max(sizes) < 4 << 20
    assert nodes.most <= 16


async def test_task_without_lines_in_a_full_response_is_queried_again() -> None:
    swarm = make_swarm()
    put(
        swarm.state,
        types.Task(
            meta=types.Meta(id="t"), service_id="svc-web", node_id="node-w1", state=types.TASK_STATE_COMPLETE
        ),
    )
    answers = iter([(0, 0, True), (0, 0, True), (0, 1, True), (1, 0, False)])

    async def ask(node_ids: Collection[str], _: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        position, lines, more = next(answers, (1, 0, False))
        logs = dispatcher.LogAnswer(more=more, lines=[types.LogLine(task_id="t")] * lines)
        logs.next.add(task_id="t", position=position + lines)
        return dict.fromkeys(node_ids, dispatcher.Answer(logs=logs))

    api = make_api(swarm, FakeManagers(), ask)
    request = control.ServiceLogsRequest(ref="web", follow=False)
    pieces = [piece async for piece in api.ServiceLogs(request, WatchContext())]  # type: ignore[arg-type]
    assert [len(piece.lines) for piece in pieces] == [1]


async def test_following_does_not_wait_for_an_unresponsive_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "_TIMEOUT_S", 0.01)
    swarm, nodes, silent = make_swarm(), Nodes(a=[1, 2, 3, 4, 5], b=[6]), asyncio.Event()
    for name, node in (("a", "node-w1"), ("b", "node-w3")):
        task = types.Task(meta=types.Meta(id=name), service_id="svc-web", node_id=node)
        task.state = types.TASK_STATE_RUNNING
        put(swarm.state, task)

    async def ask(node_ids: Collection[str], question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        if "node-w3" in node_ids:
            await silent.wait()
        return await nodes.ask(node_ids, question)

    request = control.ServiceLogsRequest(ref="web", follow=True)
    pieces = make_api(swarm, FakeManagers(), ask).ServiceLogs(request, WatchContext())  # type: ignore[arg-type]
    found: list[int] = []
    async with aclosing(pieces), asyncio.timeout(TIMEOUT_S):
        while len(found) < 6:
            found += [line.at.seconds for line in (await anext(pieces)).lines]
            if len(found) == 5:
                silent.set()
    assert found == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("ref", ["web", "svc-w", "web.1", "task"])
async def test_following_scans_all_tasks_only_once(ref: str, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = make_swarm()
    task = types.Task(meta=types.Meta(id="task-a"), service_id="svc-web", slot=1, node_id="node-w1")
    task.state = types.TASK_STATE_RUNNING
    put(swarm.state, task)
    request = control.ServiceLogsRequest(ref=ref, follow=True)
    pieces = make_api(swarm, FakeManagers(), Nodes(**{"task-a": [1, 2, 3]}).ask).ServiceLogs(
        request,
        WatchContext(),  # type: ignore[arg-type]
    )
    async with aclosing(pieces), asyncio.timeout(TIMEOUT_S):
        assert len((await anext(pieces)).lines) == 2
        monkeypatch.setattr(State, "all", lambda *_: pytest.fail("all tasks were scanned again"))
        assert len((await anext(pieces)).lines) == 1


async def test_unknown_reference_is_not_found() -> None:
    api = make_api(make_swarm(), FakeManagers())
    request = control.ServiceLogsRequest(ref="nope")
    with pytest.raises(NotFound, match="no such task or service: nope"):
        await anext(api.ServiceLogs(request, WatchContext()))  # type: ignore[arg-type]


async def test_logs_of_several_references_or_all_services() -> None:
    swarm = make_swarm()
    put(swarm.state, service("db", 1, []))
    for name, of in (("a", "svc-web"), ("b", "svc-db"), ("c", "svc-db"), ("mesh", "svc-mesh")):
        task = types.Task(meta=types.Meta(id=name), service_id=of, node_id="node-w1")
        task.state, task.spec.mesh = types.TASK_STATE_RUNNING, name == "mesh"
        task.slot = 7 if name == "c" else 1
        put(swarm.state, task)
    api = make_api(swarm, FakeManagers(), Nodes(a=[1], b=[2], c=[3], mesh=[4]).ask)

    async def read(**asked: Any) -> str:
        pieces = api.ServiceLogs(control.ServiceLogsRequest(**asked), WatchContext())  # type: ignore[arg-type]
        return "".join([line.task_id async for piece in pieces for line in piece.lines])

    assert await read(refs=["web", "b"]) == "ab"
    assert await read(refs=["db", "b"]) == "bc"
    assert await read(refs=["db.7"]) == "c"
    assert await read(all=True) == "abc"
    with pytest.raises(NotFound, match="no such task or service: nope"):
        await read(refs=["web", "nope"])


async def test_tasks_without_readable_logs_do_not_hide_the_others(tmp_path: Path) -> None:
    swarm = make_swarm()
    for name in ("rejected", "broken", "good"):
        task = types.Task(meta=types.Meta(id=name), service_id="svc-web", node_id="node-w1")
        task.state = types.TASK_STATE_FAILED
        put(swarm.state, task)
    (tmp_path / "broken").touch()
    (tmp_path / "good").mkdir()
    (tmp_path / "good" / f"log.{0:020d}").write_bytes(b"1 o. hello\n")

    async def ask(node_ids: Collection[str], question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        return dict.fromkeys(node_ids, dispatcher.Answer(logs=read_logs(question.logs, tmp_path.joinpath)))

    api, request = make_api(swarm, FakeManagers(), ask), control.ServiceLogsRequest(ref="web", tail=5)
    (piece,) = await read_incomplete(api, request, "no logs of task broken")
    assert [line.data for line in piece.lines] == [b"hello"]
    assert piece.warnings == ["no logs of task broken on w1: Not a directory"]


async def test_removed_node_fails_only_a_request_for_nothing_else() -> None:
    swarm = make_swarm()
    for name, node in (("a", "node-w1"), ("old", "node-w2")):
        task = types.Task(meta=types.Meta(id=name), service_id="svc-web", node_id=node)
        task.state = types.TASK_STATE_ORPHANED
        put(swarm.state, task)
    remove(swarm.state, types.Node, "node-w2")
    api = make_api(swarm, FakeManagers(), Nodes(a=[1]).ask)
    (piece,) = [each async for each in api.ServiceLogs(control.ServiceLogsRequest(ref="web"), WatchContext())]  # type: ignore[arg-type]
    assert [(gap.task_ids, gap.cause) for gap in piece.gaps] == [(["old"], types.LOG_GAP_CAUSE_RETIRED)]
    await read_incomplete(api, control.ServiceLogsRequest(ref="old"), "no logs from node")


async def test_follower_asks_for_a_new_task_before_its_pause_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "FOLLOW_PAUSE_S", 3600)
    monkeypatch.setattr(logs, "_CHECKS_PER_PAUSE", 360_000)
    swarm = make_swarm()
    task = types.Task(meta=types.Meta(id="a"), service_id="svc-web", node_id="node-w1")
    task.state = types.TASK_STATE_ASSIGNED
    asyncio.get_running_loop().call_later(0.01, put, swarm.state, task)
    request = control.ServiceLogsRequest(ref="web", follow=True)
    pieces = make_api(swarm, FakeManagers(), Nodes(a=[1]).ask).ServiceLogs(request, WatchContext())  # type: ignore[arg-type]
    async with aclosing(pieces), asyncio.timeout(TIMEOUT_S):
        assert (await anext(pieces)).lines
