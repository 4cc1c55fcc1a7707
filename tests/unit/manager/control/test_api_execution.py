"""`ExecTask`, `ExecSession` and `swarmnet exec`: task lookup, options and output."""

from collections.abc import AsyncGenerator, Collection, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import Host, make_host
from tests.unit.local_raft import put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, NotFound


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


async def echo_command(
    node_ids: Collection[str], question: dispatcher.Question
) -> dict[str, dispatcher.Answer]:
    """Answer an exec query: w2 fails, and other nodes echo the task ID and the command."""
    (node_id,) = node_ids
    requested = question.execution
    if node_id == "node-w2":
        return {node_id: dispatcher.Answer(error="it will not")}
    out = " ".join((requested.task_id, *requested.command)).encode()
    return {node_id: dispatcher.Answer(execution=dispatcher.Execution(out=out, exit_code=3))}


async def test_exec_finds_a_task_by_name_or_id() -> None:
    swarm = make_swarm()
    for slot, (id_, node) in enumerate((("abc", "w1"), ("abd", "w2"), ("xyz", "w1")), 1):
        state = types.TASK_STATE_RUNNING if slot < 3 else types.TASK_STATE_FAILED
        meta, node_id = types.Meta(id=id_), f"node-{node}"
        put(swarm.state, types.Task(meta=meta, service_id="svc-web", slot=slot, node_id=node_id, state=state))
    api = make_api(swarm, FakeManagers(), echo_command)

    async def run(ref: str, *command: str) -> control.ExecTaskResponse:
        return await api.ExecTask(control.ExecTaskRequest(ref=ref, command=command), NO_CONTEXT)

    for ref in ("abc", "web.1"):
        done = await run(ref, "ls", "/")
        assert (done.out, done.exit_code) == (b"abc ls /", 3)
    with pytest.raises(FailedPrecondition, match="in task abd: it will not"):
        await run("web.2", "ls")
    with pytest.raises(InvalidArgument, match="ab is ambiguous"):
        await run("ab", "ls")
    for ref in ("web.3", "nope", ""):
        with pytest.raises(NotFound, match="no such running task"):
            await run(ref, "ls")
    with pytest.raises(InvalidArgument, match="no command"):
        await run("abc")


def test_cli_sends_options_and_returns_the_exit_status(host: Host) -> None:
    fake, requested = host.manager(), []

    def talk(requests: Iterator[ExecInput], context: object) -> Iterator[ExecOutput]:
        requested.append(next(requests).spec)
        yield ExecOutput(out=b"a\n")
        yield ExecOutput(err=b"b\n")
        yield ExecOutput(exit_code=3) if requested[0].user else ExecOutput(error="its engine is away")

    fake.dialogue = talk
    result = host.swarmnet("exec", "-t", "-e", "A=1", "-u", "games", "-w", "/usr", "web.1", "ls", "-t")
    assert (result.status, result.out, result.err) == (3, "a\n", "b\n")
    requested[0].ClearField("size")
    assert requested == [
        ExecSpec(ref="web.1", command=["ls", "-t"], tty=True, env=["A=1"], user="games", workdir="/usr")
    ]
    requested.clear()
    unknown = host.swarmnet("exec", "web.1", "--", "ls", "-t")
    assert (unknown.status, requested[0].command) == (1, ["ls", "-t"])
    assert "exit status is unknown: its engine is away" in unknown.err
    assert "the input device is not a TTY" in host.swarmnet("exec", "-it", "web.1", "sh").err
    assert "Omit -d, or omit -i and -t" in host.swarmnet("exec", "-dt", "web.1", "sh").err


async def test_session_runs_on_the_tasks_node_and_its_event_omits_arguments() -> None:
    swarm, sessions = make_swarm(), []
    meta = types.Meta(id="abc")
    state = types.TASK_STATE_RUNNING
    put(swarm.state, types.Task(meta=meta, service_id="svc-web", slot=1, node_id="node-w1", state=state))

    async def talk(node_id: str, spec: ExecSpec, inputs: object) -> AsyncGenerator[ExecOutput]:
        sessions.append((node_id, spec.ref, *spec.command))
        if spec.user == "nobody":
            raise FailedPrecondition("cannot run as nobody")
        yield ExecOutput(exit_code=3)

    async def run(**requested: Any) -> list[ExecOutput]:
        async def requests() -> AsyncGenerator[ExecInput]:
            yield ExecInput(spec=ExecSpec(ref="web.1", command=["psql", "-psecret"], **requested))

        api = make_api(swarm, FakeManagers(), echo_command, talk)
        return [each async for each in api.ExecSession(requests(), NO_CONTEXT)]

    assert await run() == [ExecOutput(exit_code=3)]
    assert sessions == [("node-w1", "abc", "psql", "-psecret")]
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "exec")
    assert event.attributes["command"] == "psql"
    assert "secret" not in str(event)
    with pytest.raises(FailedPrecondition, match="in task abc: cannot run as nobody"):
        await run(user="nobody")
    with pytest.raises(InvalidArgument, match="cannot have stdin or a TTY"):
        await run(detach=True, tty=True)
