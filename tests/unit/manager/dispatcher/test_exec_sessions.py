"""Exec sessions over real gRPC streams, and what happens to one stream when the other ends."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.dispatcher_bench import running
from tests.unit.manager.server.test_api_forward import Pair, pair
from tests.unit.manager_listeners import AS_CLIENT, AS_WORKER, WORKER

from swarmnet.api.v1 import control_pb2_grpc
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import FailedPrecondition, Unavailable
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.dispatcher.exec_sessions import ExecSessions
from swarmnet.manager.identity import current_caller
from swarmnet.worker.session.exec_sessions import ExecSessions as WorkerSessions

__all__ = ["pair"]


@dataclass
class Echo:
    """A program that echoes its input and exits at its end."""

    hangs_up: bool = False
    given: asyncio.Queue[ExecInput] = field(default_factory=asyncio.Queue)
    written: int = 0
    closed: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self, say: Any) -> int:
        while not (message := await self.given.get()).end:
            while message.data == b"flood":
                await say(ExecOutput(out=bytes(32768)))
                self.written += 1
            await say(ExecOutput(out=message.data))
        return 7

    async def take(self, message: ExecInput) -> None:
        self.given.put_nowait(message)

    def leave(self) -> bool:
        self.given.put_nowait(ExecInput(end=True))
        return not self.hangs_up

    async def close(self) -> None:
        self.closed.set()


class Swarm:
    """A leader and an in-process worker. The worker and the operator connect through a follower."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.program = Echo()
        self.refusal = self.cause = ""
        self.workers = {WORKER}
        self.sessions = ExecSessions(self.ask, lambda node_id: node_id in self.workers)
        pair.leader.answers.ExecSession = self.talk  # type: ignore[attr-defined]
        pair.leader.answers.ServeExec = self.serve  # type: ignore[attr-defined]
        self.worker = WorkerSessions(
            lambda: pair.follower_listeners.nodes, partial(node_channel, AS_WORKER), self.start
        )

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        if not self.refusal:
            await self.worker.begin(question.exec)
        return {node_id: dispatcher.Answer(error=self.refusal, cause=self.cause) for node_id in node_ids}

    async def start(self, spec: ExecSpec) -> Any:
        return self.program

    async def talk(self, requests: AsyncIterator[ExecInput], context: Any) -> AsyncGenerator[ExecOutput]:
        async with aclosing(self.sessions.talk(WORKER, (await anext(requests)).spec, requests)) as outputs:
            async for output in outputs:
                yield output

    async def serve(self, requests: AsyncIterator[ExecOutput], context: Any) -> AsyncGenerator[ExecInput]:
        async with aclosing(self.sessions.serve(current_caller().node_id, requests)) as inputs:
            async for message in inputs:
                yield message

    def operator(self) -> grpc.aio.Channel:
        return node_channel(AS_CLIENT, self.pair.follower_listeners.nodes)


@pytest.fixture
async def swarm(pair: Pair) -> AsyncIterator[Swarm]:
    made = Swarm(pair)
    yield made
    await made.worker.close()


async def nothing() -> AsyncIterator[ExecInput]:
    return
    yield


async def begin(channel: grpc.aio.Channel) -> Any:
    call = control_pb2_grpc.ControlStub(channel).ExecSession()
    await call.write(ExecInput(spec=ExecSpec(ref="t", command=["cat"])))
    return call


async def test_input_output_and_status_go_through(swarm: Swarm) -> None:
    async with swarm.operator() as channel:
        call = await begin(channel)
        for data in (b"one", b"two"):
            await call.write(ExecInput(data=data))
            assert (await call.read()).out == data
        await call.write(ExecInput(end=True))
        assert (await call.read()).exit_code == 7
        assert await call.read() is grpc.aio.EOF
        async with asyncio.timeout(TIMEOUT_S):
            await swarm.program.closed.wait()


@pytest.mark.parametrize("hangs_up", [False, True])
async def test_operator_disconnect_ends_the_programs_input(swarm: Swarm, *, hangs_up: bool) -> None:
    swarm.program.hangs_up = hangs_up
    async with asyncio.timeout(TIMEOUT_S):
        async with swarm.operator() as channel:
            call = await begin(channel)
            await call.write(ExecInput(data=b"one"))
            await call.read()
        await swarm.program.closed.wait()


async def test_a_worker_that_dies_ends_the_call(swarm: Swarm) -> None:
    async with swarm.operator() as channel:
        call = await begin(channel)
        await call.write(ExecInput(data=b"one"))
        await call.read()
        await swarm.worker.close()
        async with asyncio.timeout(TIMEOUT_S):
            with suppress(grpc.aio.AioRpcError):
                assert await call.read() is grpc.aio.EOF
            assert "lost the connection to the task's node" in await call.details()


@pytest.mark.parametrize("text", [b"one", b"flood"])
async def test_forwarding_stops_when_the_node_is_no_longer_a_worker(
    swarm: Swarm, text: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    swarm.program.hangs_up = True
    async with swarm.operator() as channel:
        call = await begin(channel)
        await call.write(ExecInput(data=text))
        await call.read()
        swarm.workers.clear()
        if text == b"one":
            await call.write(ExecInput(data=b"two"))
        async with asyncio.timeout(TIMEOUT_S):
            with suppress(grpc.aio.AioRpcError):
                while (output := await call.read()) is not grpc.aio.EOF:
                    assert output.out != b"two"
            assert "lost the connection to the task's node" in await call.details()
            await swarm.program.closed.wait()
    assert "Unexpected" not in caplog.text  # gRPC logs this for a call that fails with another call's error


async def test_nodes_count_as_workers_only_while_this_manager_leads() -> None:
    async with running() as bench:
        is_worker = bench.service.exec_sessions._is_worker
        assert is_worker("node-w1")
        assert not is_worker("node-w9")
        bench.service.close_sessions(Unavailable("another one leads"))
        assert not is_worker("node-w1")


@pytest.mark.slow
async def test_unread_output_blocks_the_program(swarm: Swarm) -> None:
    async with swarm.operator() as channel:
        call = await begin(channel)
        await call.write(ExecInput(data=b"flood"))
        before = 0
        async with asyncio.timeout(TIMEOUT_S):
            while not before or before != swarm.program.written:
                before = swarm.program.written
                await asyncio.sleep(0.5)
        assert 0 < before * 32768 < 64 << 20
        for _ in range(before):
            await call.read()


async def test_workers_refusal_reaches_the_operator(swarm: Swarm) -> None:
    swarm.refusal = "no such user"
    with pytest.raises(FailedPrecondition, match="no such user"):
        await anext(swarm.sessions.talk("w1", ExecSpec(), nothing()))
