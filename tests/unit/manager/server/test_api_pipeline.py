"""Pipelined calls are served, limited and refused exactly as unary calls are."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.timeouts import NEVER_S
from tests.support.waiting import until
from tests.unit.manager_listeners import (
    AS_CLIENT,
    AS_MANAGER,
    AS_WORKER,
    CLIENT,
    MANAGER,
    WORKER,
    Listeners,
    MadeUpSwarm,
    open_listeners,
    said,
)

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.failures import Lost
from swarmnet.client.pipe import PIPELINE, Pipe
from swarmnet.core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    ResourceExhausted,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.limits import MAX_MESSAGE_BYTES, PIPELINE_ANSWER_BYTES, PIPELINE_CALL_BYTES
from swarmnet.core.status import decode
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.server import interceptor, pipeline

GET_CLUSTER = control.GetClusterRequest().SerializeToString()


def get(ref: str) -> bytes:
    return control.GetRequest(ref=ref).SerializeToString()


def update(ref: str) -> bytes:
    return control.UpdateConfigRequest(ref=ref).SerializeToString()


@pytest.fixture
def swarm() -> MadeUpSwarm:
    return MadeUpSwarm()


@pytest.fixture
async def listeners(swarm: MadeUpSwarm, tmp_path: Path) -> AsyncIterator[Listeners]:
    async with open_listeners(swarm, tmp_path) as listeners:
        yield listeners


@asynccontextmanager
async def pipe_to(listeners: Listeners, identity: Identity = AS_CLIENT) -> AsyncIterator[Pipe]:
    async with node_channel(identity, listeners.nodes) as channel:
        pipe = Pipe(channel)
        yield pipe
        await pipe.close(0.0)


@pytest.fixture
async def pipe(listeners: Listeners) -> AsyncIterator[Pipe]:
    async with pipe_to(listeners) as pipe:
        yield pipe


class Stream:
    """A raw pipeline stream, for sending and reading individual messages."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        open_stream: Any = channel.stream_stream(PIPELINE)
        self.call: Any = open_stream()

    async def send(self, *calls: control.PipelineCall) -> None:
        await self.call.write(control.PipelineRequest(calls=calls).SerializeToString())

    async def receive(self) -> list[control.PipelineAnswer]:
        return list(control.PipelineResponse.FromString(await self.call.read()).answers)

    async def ends_with(self) -> tuple[grpc.StatusCode, SwarmnetError | None]:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self.call.read()
        return caught.value.code(), said(caught.value)


@pytest.fixture
async def stream(listeners: Listeners) -> AsyncIterator[Stream]:
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        yield Stream(channel)


def make_call(number: int, method: str, request: bytes, timeout_ms: int = 0) -> control.PipelineCall:
    return control.PipelineCall(id=number, method=method, request=request, timeout_ms=timeout_ms)


async def refused(call: Awaitable[bytes]) -> SwarmnetError:
    with pytest.raises(SwarmnetError) as caught:
        await call
    return caught.value


async def test_calls_of_one_message_are_answered_in_one(stream: Stream) -> None:
    await stream.send(*(make_call(number, "GetConfig", get(f"c{number}")) for number in range(1, 61)))
    answers = await stream.receive()
    names = {each.id: types.Config.FromString(each.response).name for each in answers}
    assert names == {number: f"c{number}" for number in range(1, 61)}


async def test_calls_of_one_loop_iteration_share_a_message(
    pipe: Pipe, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    real = control.PipelineRequest

    def counted(raw: bytes) -> control.PipelineRequest:
        message = real.FromString(raw)
        taken.append(len(message.calls))
        return message

    monkeypatch.setattr(pipeline, "_decoded", counted)
    await asyncio.gather(*(pipe.call("GetCluster", GET_CLUSTER) for _ in range(50)))
    assert taken == [50]


async def test_responses_arrive_in_completion_order(stream: Stream, swarm: MadeUpSwarm) -> None:
    swarm.answers.gate.clear()
    await stream.send(make_call(1, "GetConfig", get("slow")), make_call(2, "GetCluster", GET_CLUSTER))
    assert [each.id for each in await stream.receive()] == [2]
    swarm.answers.gate.set()
    assert [each.id for each in await stream.receive()] == [1]


async def test_the_certificate_is_the_identity_of_each_call(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    for identity in (AS_CLIENT, AS_MANAGER):
        async with pipe_to(listeners, identity) as pipe:
            await pipe.call("GetCluster", GET_CLUSTER)
    assert swarm.answers.callers == [Caller(CLIENT, CallerRole.CLIENT), Caller(MANAGER, CallerRole.MANAGER)]


async def test_pipeline_works_on_the_unix_socket(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    async with grpc.aio.insecure_channel(listeners.socket) as channel:
        pipe = Pipe(channel)
        await pipe.call("GetCluster", GET_CLUSTER)
        await pipe.close()
    assert [each.role for each in swarm.answers.callers] == [CallerRole.CLIENT]


async def test_a_worker_gets_no_stream(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    async with pipe_to(listeners, AS_WORKER) as pipe:
        error = await refused(pipe.call("GetCluster", GET_CLUSTER))
    assert isinstance(error, PermissionDenied)
    assert "swarmnet-worker may not call" in error.message
    assert swarm.answers.callers == []


async def test_refused_stream_gets_its_error_without_sending(
    listeners: Listeners, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interceptor, "_FIRST_MESSAGE_TIMEOUT_S", 0.01)
    async with node_channel(AS_WORKER, listeners.nodes) as channel:
        code, error = await Stream(channel).ends_with()
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert isinstance(error, PermissionDenied)


async def test_each_call_is_checked_against_its_own_roles(listeners: Listeners) -> None:
    async with pipe_to(listeners, AS_MANAGER) as pipe:
        await pipe.call("GetCluster", GET_CLUSTER)
        error = await refused(pipe.call("GetConfig", get("c1")))
        assert isinstance(error, PermissionDenied)
        assert "swarmnet-manager may not call /swarmnet.api.v1.Control/GetConfig" in error.message


async def test_calls_of_one_message_share_no_privileges(listeners: Listeners) -> None:
    worker = control.PipelineCaller(node_id=WORKER, role="swarmnet-worker")
    async with pipe_to(listeners, AS_MANAGER) as pipe:
        _, *errors = await asyncio.gather(
            pipe.call("GetCluster", GET_CLUSTER),
            refused(pipe.call("GetConfig", get("c1"))),
            refused(pipe.call("GetCluster", GET_CLUSTER, forwarded=worker)),
        )
    assert [type(each) for each in errors] == [PermissionDenied] * 2


async def test_manager_may_forward_for_another_caller(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    forwarded_caller = control.PipelineCaller(node_id=CLIENT, role="swarmnet-client")
    async with pipe_to(listeners, AS_MANAGER) as pipe:
        await pipe.call("GetConfig", get("c1"), forwarded=forwarded_caller)
    assert swarm.answers.callers == [Caller(CLIENT, CallerRole.CLIENT, via=MANAGER)]


@pytest.mark.parametrize(
    ("identity", "node_id", "role"),
    [(AS_CLIENT, MANAGER, "swarmnet-manager"), (AS_MANAGER, WORKER, "swarmnet-worker")],
)
async def test_forwarding_cannot_escalate_privileges(
    listeners: Listeners, identity: Identity, node_id: str, role: str
) -> None:
    forwarded_caller = control.PipelineCaller(node_id=node_id, role=role)
    async with pipe_to(listeners, identity) as pipe:
        error = await refused(pipe.call("GetCluster", GET_CLUSTER, forwarded=forwarded_caller))
    assert isinstance(error, PermissionDenied)


async def test_removed_caller_is_refused_on_its_next_call(pipe: Pipe, swarm: MadeUpSwarm) -> None:
    await pipe.call("GetCluster", GET_CLUSTER)
    swarm.unrecognized = Unauthenticated("no longer part of this swarm", hint="Join again.")
    error = await refused(pipe.call("GetCluster", GET_CLUSTER))
    assert (type(error), error.message, error.hint) == (
        Unauthenticated,
        "no longer part of this swarm",
        "Join again.",
    )
    assert len(swarm.answers.callers) == 1


async def test_errors_are_answers_and_are_counted(pipe: Pipe, swarm: MadeUpSwarm) -> None:
    error = await refused(pipe.call("GetNetwork", get("n1")))
    assert isinstance(error, NotFound)
    assert (error.message, error.hint) == ("network n1 not found", "Look at the list.")
    assert swarm.refused == {"NOT_FOUND": 1}
    await pipe.call("GetCluster", GET_CLUSTER)


async def test_internal_error_reveals_no_details(pipe: Pipe, swarm: MadeUpSwarm) -> None:
    swarm.answers.failures.append(RuntimeError("the secret is 42"))
    error = await refused(pipe.call("GetCluster", GET_CLUSTER))
    assert error.reason == "INTERNAL"
    assert "42" not in str(error)


@pytest.mark.parametrize("method", ["NoSuch", "", "Watch", "Pipeline", "../Local/GetInfo", "\x00"])
async def test_only_unary_control_methods_are_accepted(pipe: Pipe, method: str) -> None:
    wrong, right = await asyncio.gather(refused(pipe.call(method, b"")), pipe.call("GetCluster", GET_CLUSTER))
    assert isinstance(wrong, InvalidArgument)
    assert f"/swarmnet.api.v1.Control/{method} is not a unary method" in wrong.message
    assert right


async def test_malformed_request_fails_only_its_own_call(pipe: Pipe) -> None:
    wrong, _ = await asyncio.gather(
        refused(pipe.call("GetConfig", b"\xff\xff")), pipe.call("GetCluster", GET_CLUSTER)
    )
    assert isinstance(wrong, InvalidArgument)
    assert "the request is not a valid swarmnet.api.v1.GetRequest" in wrong.message


async def test_oversized_request_or_response_fails_only_its_own_call(
    pipe: Pipe, stream: Stream, swarm: MadeUpSwarm
) -> None:
    large = update("c" * PIPELINE_CALL_BYTES)
    assert isinstance(await refused(pipe.call("UpdateConfig", large)), ResourceExhausted)
    await stream.send(make_call(1, "UpdateConfig", large))
    (answer,) = await stream.receive()
    assert isinstance(decode(answer.error), ResourceExhausted)
    swarm.answers.listed_bytes = PIPELINE_ANSWER_BYTES
    wrong, _ = await asyncio.gather(
        refused(pipe.call("ListConfigs", b"")), pipe.call("GetCluster", GET_CLUSTER)
    )
    assert isinstance(wrong, ResourceExhausted)
    assert "a response of" in wrong.message


async def test_an_answer_may_be_larger_than_any_request(pipe: Pipe, swarm: MadeUpSwarm) -> None:
    swarm.answers.listed_bytes = 2 * MAX_MESSAGE_BYTES
    answer = await pipe.call("ListConfigs", b"")
    assert len(answer) > 2 * MAX_MESSAGE_BYTES


async def test_a_message_too_large_ends_only_its_stream(pipe: Pipe, stream: Stream) -> None:
    await stream.call.write(bytes(MAX_MESSAGE_BYTES + 1))
    code, _ = await stream.ends_with()
    assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
    await pipe.call("GetCluster", GET_CLUSTER)


@pytest.mark.parametrize("kind", ["garbage", "duplicate"])
async def test_malformed_message_or_duplicate_id_ends_the_stream(
    kind: str, stream: Stream, pipe: Pipe, swarm: MadeUpSwarm
) -> None:
    """Earlier calls are answered first, and other streams are unaffected."""
    swarm.answers.gate.clear()
    before = make_call(7, "GetConfig", get("before"))
    if kind == "garbage":
        await stream.send(before)
        await stream.call.write(b"\xff\xff\xff")
    else:  # in one message, so that the first call cannot end before the second arrives
        await stream.send(before, make_call(7, "GetConfig", get("again")))
    await pipe.call("GetCluster", GET_CLUSTER)
    swarm.answers.gate.set()
    assert [types.Config.FromString(each.response).name for each in await stream.receive()] == ["before"]
    code, error = await stream.ends_with()
    assert code is grpc.StatusCode.INVALID_ARGUMENT
    assert isinstance(error, InvalidArgument)
    assert ("not a valid PipelineRequest" if kind == "garbage" else "id 7") in error.message
    assert swarm.answers.begun == ["before"]
    await pipe.call("GetCluster", GET_CLUSTER)


async def test_an_id_may_be_used_again_once_it_is_answered(stream: Stream) -> None:
    for name in ("one", "two"):
        await stream.send(make_call(7, "GetConfig", get(name)))
        (answer,) = await stream.receive()
        assert types.Config.FromString(answer.response).name == name


async def test_call_times_out(stream: Stream, swarm: MadeUpSwarm) -> None:
    swarm.answers.gate.clear()
    await stream.send(
        make_call(1, "GetConfig", get("read"), timeout_ms=50),
        make_call(2, "UpdateConfig", update("write"), timeout_ms=100),
        make_call(3, "GetConfig", get("patient"), timeout_ms=int(1000 * NEVER_S)),
    )
    answers = [*await stream.receive()]
    if len(answers) == 1:  # on a busy machine, both expire together and share a message
        answers += await stream.receive()
    assert [each.id for each in answers] == [1, 2]
    errors = [decode(each.error) for each in answers]
    assert [type(each) for each in errors] == [DeadlineExceeded, DeadlineExceeded]
    assert "GetConfig did not end within 0.05 s" in str(errors[0])
    assert "may or may not have taken effect" not in str(errors[0])
    assert "may or may not have taken effect" in str(errors[1])
    assert swarm.answers.dropped == ["read", "write"]
    swarm.answers.gate.set()
    (answer,) = await stream.receive()
    assert types.Config.FromString(answer.response).name == "patient"


async def test_stream_is_not_read_at_the_call_limit(
    stream: Stream, swarm: MadeUpSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "PIPELINE_CALLS", 4)
    swarm.answers.gate.clear()
    for start in (1, 4, 7):
        await stream.send(*(make_call(n, "GetConfig", get(f"c{n}")) for n in range(start, start + 3)))
    await until(lambda: len(swarm.answers.begun) >= 4)
    await asyncio.sleep(0.05)  # time for a fifth call to begin, which it must not
    assert swarm.answers.begun == ["c1", "c2", "c3", "c4"]
    swarm.answers.gate.set()
    answered: list[int] = []
    while len(answered) < 9:
        answered += [each.id for each in await stream.receive()]
    assert sorted(answered) == list(range(1, 10))


async def test_client_that_does_not_read_is_throttled(
    stream: Stream, swarm: MadeUpSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unwritten responses count as calls in progress."""
    monkeypatch.setattr(pipeline, "PIPELINE_CALLS", 4)
    calls = [make_call(n, "GetConfig", get("x" * 1_000_000)) for n in range(1, 41)]

    async def send_all() -> None:
        for call in calls:
            await stream.send(call)

    sending = asyncio.create_task(send_all())
    await until(lambda: len(swarm.answers.begun) >= 4)
    before = -1
    while before != len(swarm.answers.begun):  # until the connection's buffers are full
        before = len(swarm.answers.begun)
        await asyncio.sleep(0.2)
    assert before < len(calls) // 2
    answered: list[int] = []
    while len(answered) < len(calls):
        answered += [each.id for each in await stream.receive()]
    assert sorted(answered) == [each.id for each in calls]
    await sending


async def test_calls_are_cancelled_when_the_client_disconnects(
    listeners: Listeners, swarm: MadeUpSwarm
) -> None:
    swarm.answers.gate.clear()
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        stream = Stream(channel)
        await stream.send(make_call(1, "UpdateConfig", update("c1")), make_call(2, "GetConfig", get("c2")))
        await until(lambda: len(swarm.answers.begun) == 2)
        stream.call.cancel()
        await until(lambda: sorted(swarm.answers.dropped) == ["c1", "c2"])


async def test_calls_are_answered_after_a_half_close(stream: Stream, swarm: MadeUpSwarm) -> None:
    swarm.answers.gate.clear()
    await stream.send(make_call(1, "GetConfig", get("c1")))
    await stream.call.done_writing()
    await until(lambda: swarm.answers.begun == ["c1"])
    swarm.answers.gate.set()
    assert [each.id for each in await stream.receive()] == [1]
    assert await stream.call.read() is grpc.aio.EOF


async def test_stop_fails_reads_as_unavailable_and_writes_as_unknown(
    stream: Stream, swarm: MadeUpSwarm
) -> None:
    swarm.answers.gate.clear()
    await stream.send(make_call(1, "GetConfig", get("read")), make_call(2, "UpdateConfig", update("write")))
    await until(lambda: len(swarm.answers.begun) == 2)
    await swarm.pipelines.end(0.05)
    errors = {each.id: decode(each.error) for each in await stream.receive()}
    assert type(errors[1]) is Unavailable
    assert type(errors[2]) is OutcomeUnknown
    code, error = await stream.ends_with()
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "this manager is stopping" in str(error)


async def test_stop_lets_calls_finish_within_the_grace_period(stream: Stream, swarm: MadeUpSwarm) -> None:
    swarm.answers.gate.clear()
    await stream.send(make_call(1, "UpdateConfig", update("write")))
    await until(lambda: swarm.answers.begun == ["write"])
    ending = asyncio.create_task(swarm.pipelines.end(5))
    swarm.answers.gate.set()
    (answer,) = await stream.receive()
    assert answer.HasField("response")
    await ending


async def test_lost_connection_leaves_the_outcome_unknown(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    swarm.answers.gate.clear()
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        pipe = Pipe(channel)
        call = asyncio.create_task(pipe.call("UpdateConfig", update("c1")))
        await until(lambda: swarm.answers.begun == ["c1"])
        await channel.close()
        assert isinstance(await refused(call), Lost)
        await pipe.close()
