"""A follower forwards calls to the leader, tested with two real servers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.local_raft import LocalRaft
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

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, dispatcher_pb2, dispatcher_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import (
    AlreadyExists,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.schema import new_state
from swarmnet.core.status import refusal_of
from swarmnet.host.daemon.tracing import TRACEPARENT, TRACING
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.server import forward
from swarmnet.manager.server.interceptor import refuse
from swarmnet.manager.server.pipeline import Pipelines
from swarmnet.manager.store import Store

GET = control_pb2.GetClusterRequest()


@dataclass
class Pair:
    """A follower that clients dial, and the leader that answers."""

    leader: MadeUpSwarm
    follower: MadeUpSwarm
    leader_listeners: Listeners
    follower_listeners: Listeners


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    leader, follower = MadeUpSwarm(), MadeUpSwarm(leading=False)
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with AsyncExitStack() as stack:
        at_leader = await stack.enter_async_context(open_listeners(leader, tmp_path / "a"))
        at_follower = await stack.enter_async_context(open_listeners(follower, tmp_path / "b"))
        follower.channel = await stack.enter_async_context(node_channel(AS_MANAGER, at_leader.nodes))
        yield Pair(leader, follower, at_leader, at_follower)


async def get_cluster(pair: Pair) -> control_pb2.GetClusterResponse:
    async with node_channel(AS_CLIENT, pair.follower_listeners.nodes) as channel:
        return await control_pb2_grpc.ControlStub(channel).GetCluster(GET, timeout=TIMEOUT_S)


async def test_leader_sees_the_original_caller(pair: Pair) -> None:
    answer = await get_cluster(pair)
    assert answer.leader_id == CLIENT
    assert pair.leader.answers.callers == [Caller(CLIENT, CallerRole.CLIENT, via=MANAGER)]
    assert pair.follower.answers.callers == []


@pytest.mark.parametrize("path", ["Control/GetCluster", "CertificateAuthority/RenewCertificate"])
async def test_trace_context_passes_from_caller_to_follower_to_leader(
    path: str, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(TRACING, "tracer", provider.get_tracer("test"))
    traceparent = f"00-{'a' * 32}-{'b' * 16}-01"
    async with node_channel(AS_MANAGER, pair.follower_listeners.nodes) as channel:
        call: Any = channel.unary_unary(f"/swarmnet.api.v1.{path}")
        with suppress(grpc.aio.AioRpcError):
            await call(b"", metadata=((TRACEPARENT, traceparent),))
    leaders, followers = exporter.get_finished_spans()
    assert (leaders.name, followers.name) == (f"swarmnet.api.v1.{path}",) * 2
    assert [
        f"{each.parent.trace_id:x} {each.parent.span_id:x}" for each in (followers, leaders) if each.parent
    ] == [
        f"{'a' * 32} {'b' * 16}",
        f"{'a' * 32} {followers.context.span_id:x}",
    ]


async def test_the_operator_on_the_unix_socket_is_forwarded_too(pair: Pair) -> None:
    async with grpc.aio.insecure_channel(pair.follower_listeners.socket) as channel:
        await control_pb2_grpc.ControlStub(channel).GetCluster(GET)
    assert [each.role for each in pair.leader.answers.callers] == [CallerRole.CLIENT]


async def test_leaders_error_is_returned_unchanged(pair: Pair) -> None:
    pair.leader.answers.failures.append(AlreadyExists("it is there", hint="Take another."))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await get_cluster(pair)
    error = said(caught.value)
    assert isinstance(error, AlreadyExists)
    assert error.hint == "Take another."
    assert caught.value.code() is grpc.StatusCode.ALREADY_EXISTS


async def test_call_is_retried_after_not_leader(pair: Pair) -> None:
    pair.leader.answers.failures.extend([NotLeader("not me"), NoLeader()])
    await get_cluster(pair)
    assert len(pair.leader.answers.callers) == 3


async def test_a_call_waits_for_the_election(pair: Pair) -> None:
    channel, pair.follower.channel = pair.follower.channel, None
    asking = asyncio.create_task(get_cluster(pair))
    done, _ = await asyncio.wait([asking], timeout=0.2)
    assert not done
    pair.follower.channel = channel
    await asking


async def test_call_is_retried_if_a_leader_change_closed_the_channel(pair: Pair) -> None:
    open_channel, closed = pair.follower.channel, node_channel(AS_MANAGER, pair.leader_listeners.nodes)
    await closed.close()
    pair.follower.channel = closed
    asking = asyncio.create_task(get_cluster(pair))
    done, _ = await asyncio.wait([asking], timeout=0.2)
    assert not done
    pair.follower.channel = open_channel
    await asking


@asynccontextmanager
async def pipe_to(listeners: Listeners) -> AsyncIterator[Pipe]:
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        pipe = Pipe(channel)
        yield pipe
        await pipe.close(0.0)


async def begun(swarm: MadeUpSwarm, *refs: str) -> None:
    await until(lambda: set(swarm.answers.begun) == set(refs))


async def test_all_calls_go_to_the_leader_over_one_stream(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    streams: list[object] = []
    serve = Pipelines.serve

    async def counted(pipelines: Pipelines, stream: Any) -> None:
        streams.append(pipelines)
        await serve(pipelines, stream)

    monkeypatch.setattr(Pipelines, "serve", counted)
    async with pipe_to(pair.follower_listeners) as one, pipe_to(pair.follower_listeners) as other:
        for pipe in (one, other):
            await asyncio.gather(*(pipe.call("GetCluster", b"") for _ in range(10)))
    await get_cluster(pair)
    assert streams.count(pair.leader.pipelines) == 1
    assert streams.count(pair.follower.pipelines) == 2
    assert pair.leader.answers.callers == [Caller(CLIENT, CallerRole.CLIENT, via=MANAGER)] * 21


async def test_a_pipelined_call_waits_for_the_election_too(pair: Pair) -> None:
    channel, pair.follower.channel = pair.follower.channel, None
    async with pipe_to(pair.follower_listeners) as pipe:
        asking = asyncio.create_task(pipe.call("GetCluster", b""))
        done, _ = await asyncio.wait([asking], timeout=0.2)
        assert not done
        pair.follower.channel = channel
        await asking


async def test_a_leader_lost_in_the_middle_leaves_the_outcome_of_a_write_unknown(pair: Pair) -> None:
    """A read is retried."""
    pair.leader.answers.gate.clear()
    async with (
        pipe_to(pair.follower_listeners) as pipe,
        node_channel(AS_MANAGER, pair.leader_listeners.nodes) as again,
    ):
        write = asyncio.create_task(pipe.call("UpdateConfig", b"\x0a\x01w"))
        read = asyncio.create_task(pipe.call("GetConfig", b"\x0a\x01r"))
        await begun(pair.leader, "w", "r")
        broken, pair.follower.channel = pair.follower.channel, again
        assert broken is not None
        await broken.close()
        pair.leader.answers.gate.set()
        with pytest.raises(OutcomeUnknown, match="broke during the call"):
            await write
        await read
    assert pair.leader.answers.begun.count("r") == 2


async def test_refusing_an_expired_call_cancels_it() -> None:
    """gRPC cannot send a status after the deadline, and would log that as a failure."""

    class Over:
        async def abort(self, *what: object) -> None:
            raise grpc.aio.InternalError("execute_batch")

    over: Any = Over()
    with pytest.raises(asyncio.CancelledError):
        await refuse(over, refusal_of(Unavailable("too late")))


async def test_call_without_a_leader_fails_with_no_leader(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "LEADER_TIMEOUT_S", 0.1)
    async with node_channel(AS_MANAGER, f"127.0.0.1:{free_port()}") as nowhere:
        for channel in (None, nowhere):
            pair.follower.channel = channel
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await get_cluster(pair)
            error = said(caught.value)
            assert isinstance(error, NoLeader)
            assert "The swarm does not have a leader" in error.message


async def test_forwarded_call_is_not_forwarded_again(pair: Pair, tmp_path: Path) -> None:
    third = MadeUpSwarm()
    (tmp_path / "c").mkdir()
    async with (
        open_listeners(third, tmp_path / "c") as at_third,
        node_channel(AS_MANAGER, at_third.nodes) as to_third,
    ):
        pair.leader.leading, pair.leader.channel = False, to_third
        call = asyncio.create_task(get_cluster(pair))
        done, _ = await asyncio.wait([call], timeout=0.2)
        assert not done
        pair.leader.leading = True
        await call
    assert third.answers.callers == []
    assert len(pair.leader.answers.callers) == 1


async def test_watch_is_forwarded(pair: Pair) -> None:
    async with node_channel(AS_CLIENT, pair.follower_listeners.nodes) as channel:
        call = control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest())
        await call.initial_metadata()
        assert [event.network.name async for event in call] == ["first", "second"]


async def test_worker_session_is_forwarded_in_both_directions(pair: Pair) -> None:
    async with node_channel(AS_WORKER, pair.follower_listeners.nodes) as channel:
        call = dispatcher_pb2_grpc.DispatcherStub(channel).Session()
        for name in ("one", "two"):
            await call.write(dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello(hostname=name)))
            answer = await call.read()
            assert isinstance(answer, dispatcher_pb2.ManagerMessage)
            assert answer.removed.reason == name
        await call.done_writing()
    assert pair.leader.answers.callers == [Caller(WORKER, CallerRole.WORKER, via=MANAGER)]


@pytest.mark.parametrize("at", ["leader_listeners", "follower_listeners"])
async def test_session_headers_arrive_before_the_leaders_first_message(pair: Pair, at: str) -> None:
    async with node_channel(AS_WORKER, getattr(pair, at).nodes) as channel, asyncio.timeout(TIMEOUT_S):
        call = dispatcher_pb2_grpc.DispatcherStub(channel).Session()
        await call.initial_metadata()
        await call.write(dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello(hostname="one")))
        assert (await call.read()).removed.reason == "one"


@pytest.mark.parametrize("at", ["leader_listeners", "follower_listeners"])
async def test_the_leader_learns_a_sessions_source_which_no_worker_can_choose(pair: Pair, at: str) -> None:
    async with node_channel(AS_WORKER, getattr(pair, at).nodes) as channel, asyncio.timeout(TIMEOUT_S):
        claimed = (("swarmnet-forwarded-source", "203.0.113.7"),)
        call = dispatcher_pb2_grpc.DispatcherStub(channel).Session(metadata=claimed)
        await call.write(dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello()))
        assert (await call.read()).removed.reason == "127.0.0.1"


async def test_many_waiting_calls_poll_for_a_leader_less_often(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pauses, all_wait = list[float](), asyncio.Event()

    async def sleep(pause_s: float) -> None:
        pauses.append(pause_s)
        if len(pauses) == 1000:
            all_wait.set()
        await all_wait.wait()

    monkeypatch.setattr(forward, "asyncio", SimpleNamespace(sleep=sleep))
    gateway = forward.Gateway(MadeUpSwarm, frozenset(), anywhere=frozenset())
    await asyncio.gather(*(gateway._pause() for _ in range(1000)))
    await gateway._pause()
    assert (pauses[0], pauses[999], pauses[1000]) == (0.02, 0.5, 0.02)


async def test_a_leader_lost_in_the_middle_ends_the_call_as_unavailable(tmp_path: Path) -> None:
    leader, follower = MadeUpSwarm(), MadeUpSwarm(leading=False)
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with open_listeners(follower, tmp_path / "b") as at_follower:
        async with open_listeners(leader, tmp_path / "a") as at_leader:
            follower.channel = node_channel(AS_MANAGER, at_leader.nodes)
            channel = node_channel(AS_WORKER, at_follower.nodes)
            call = dispatcher_pb2_grpc.DispatcherStub(channel).Session()
            await call.write(dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello(hostname="one")))
            await call.read()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call.read()
        await channel.close()
        await follower.channel.close()
    error = said(caught.value)
    assert error is not None
    assert error.reason == "UNAVAILABLE"


@pytest.mark.parametrize(("changed", "gone"), [(MANAGER, MANAGER), (WORKER, WORKER), (MANAGER, "")])
async def test_stream_ends_when_its_caller_or_forwarder_is_removed(
    pair: Pair, changed: str, gone: str
) -> None:
    """Other changes of nodes do not end it."""
    store = Store(new_state())
    store.attach(LocalRaft(store))
    for node_id in (MANAGER, WORKER):
        await _put(store, types.Node(meta=types.Meta(id=node_id), role=types.ROLE_WORKER))
    rechecking = asyncio.create_task(pair.leader.streams.run(store))
    async with node_channel(AS_WORKER, pair.follower_listeners.nodes) as channel, asyncio.timeout(TIMEOUT_S):
        call = dispatcher_pb2_grpc.DispatcherStub(channel).Session()
        hello = dispatcher_pb2.WorkerMessage(hello=dispatcher_pb2.Hello(hostname="one"))
        await call.write(hello)
        await call.read()
        pair.leader.unknown.add(gone)
        node = store.state.get(types.Node, changed)
        assert node is not None
        await _put(store, types.Node(meta=node.meta, role=types.ROLE_MANAGER))
        if gone:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call.read()
            assert isinstance(said(caught.value), Unauthenticated)
        else:
            await call.write(hello)
            assert await call.read()
    rechecking.cancel()
    await asyncio.gather(rechecking, return_exceptions=True)


async def _put(store: Store, node: types.Node) -> None:
    await store.transact(lambda transaction: transaction.put(node))
