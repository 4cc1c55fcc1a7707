"""Quotas limit the open calls of one worker or read-only client, without delaying other callers."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager.server.test_api_pipeline import get, pipe_to
from tests.unit.manager_listeners import AS_WORKER, Listeners, MadeUpSwarm, certificate, open_listeners

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import control_pb2_grpc, dispatcher_pb2, dispatcher_pb2_grpc
from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.limits import CALLER_REQUEST_BYTES, CALLER_RUNNING_CALLS, WORKER_STREAMS
from swarmnet.host.node.channel import await_response, node_channel
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.server.quotas import Quotas

AS_READER = certificate(CallerRole.READER, "r" * 25)
AS_OTHER_READER = certificate(CallerRole.READER, "s" * 25)
READER = Caller("r" * 25, CallerRole.READER)


@pytest.fixture
def swarm() -> MadeUpSwarm:
    return MadeUpSwarm()


@pytest.fixture
async def listeners(swarm: MadeUpSwarm, tmp_path: Path) -> AsyncIterator[Listeners]:
    async with open_listeners(swarm, tmp_path) as listeners, asyncio.timeout(TIMEOUT_S):
        yield listeners


async def test_a_readers_calls_take_turns_and_do_not_delay_other_callers(
    listeners: Listeners, swarm: MadeUpSwarm
) -> None:
    answers, count = swarm.answers, 2 * CALLER_RUNNING_CALLS
    answers.gate.clear()
    async with (
        pipe_to(listeners, AS_READER) as pipe,
        node_channel(AS_READER, listeners.nodes) as channel,
        pipe_to(listeners, AS_OTHER_READER) as other,
    ):
        stub = control_pb2_grpc.ControlStub(channel)
        calls = asyncio.gather(
            *(stub.GetConfig(control.GetRequest(ref="greedy")) for _ in range(count)),
            *(pipe.call("GetConfig", get("greedy")) for _ in range(count)),
        )
        await until(lambda: len(answers.begun) >= CALLER_RUNNING_CALLS)
        modest = asyncio.ensure_future(other.call("GetConfig", get("modest")))
        await until(lambda: "modest" in answers.begun)
        assert answers.begun.count("greedy") == CALLER_RUNNING_CALLS
        answers.gate.set()
        await asyncio.gather(calls, modest)
    assert answers.begun.count("greedy") == 2 * count


async def test_a_workers_streams_are_limited_until_one_ends(listeners: Listeners) -> None:
    async with node_channel(AS_WORKER, listeners.nodes) as channel:
        stub = dispatcher_pb2_grpc.DispatcherStub(channel)
        streams = [stub.Session() for _ in range(WORKER_STREAMS)]
        for stream in streams:
            await stream.write(dispatcher_pb2.WorkerMessage())
            await stream.read()
        with pytest.raises(ResourceExhausted, match="open streams"):
            await await_response(stub.Session(iter([dispatcher_pb2.WorkerMessage()])).read(), listeners.nodes)
        await streams[0].done_writing()
        await streams[0].code()
        assert len([each async for each in stub.Session(iter([dispatcher_pb2.WorkerMessage()]))]) == 1


async def test_open_requests_are_limited_by_size_and_released_on_cancel() -> None:
    quotas = Quotas()
    releases = [await quotas.begin_call(READER, 0) for _ in range(CALLER_RUNNING_CALLS)]
    waiting = asyncio.create_task(quotas.begin_call(READER, CALLER_REQUEST_BYTES))
    await asyncio.sleep(0)
    with pytest.raises(ResourceExhausted, match="bytes of open requests"):
        quotas.begin_stream(READER, 1)
    quotas.begin_stream(Caller(READER.node_id, CallerRole.CLIENT), 1)
    waiting.cancel()
    await asyncio.wait([waiting])
    releases[0]()
    await quotas.begin_call(READER, CALLER_REQUEST_BYTES)
