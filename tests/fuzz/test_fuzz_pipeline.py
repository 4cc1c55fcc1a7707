"""Fuzz the Pipeline stream: each call is answered once, or the stream ends with an error."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_CLIENT, MadeUpSwarm, open_listeners, said

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.pipe import PIPELINE
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.status import decode
from swarmnet.host.node.channel import node_channel

METHODS = ("GetCluster", "GetNetwork", "GetConfig", "UpdateConfig", "RemoveConfig", "Watch", "Pipeline")
CALL = st.builds(
    control.PipelineCall,
    id=st.integers(0, 6),
    method=st.sampled_from(METHODS) | st.text(max_size=20),
    request=st.binary(max_size=40) | st.just(b""),
    timeout_ms=st.sampled_from([0, 1, 60_000, 2**32 - 1]),
    forwarded=st.none()
    | st.builds(control.PipelineCaller, node_id=st.text(max_size=5), role=st.text(max_size=5)),
)
MESSAGE = st.binary(max_size=60) | st.lists(CALL, max_size=4).map(
    lambda calls: control.PipelineRequest(calls=calls).SerializeToString()
)


@pytest.fixture
async def channel(tmp_path: Path) -> AsyncIterator[grpc.aio.Channel]:
    async with (
        open_listeners(MadeUpSwarm(), tmp_path) as listeners,
        node_channel(AS_CLIENT, listeners.nodes) as channel,
    ):
        yield channel


@settings(
    max_examples=300,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(messages=st.lists(MESSAGE, max_size=3))
async def test_each_call_is_answered_once_or_the_stream_fails(
    messages: list[bytes], channel: grpc.aio.Channel
) -> None:
    open_stream: Any = channel.stream_stream(PIPELINE)
    stream: Any = open_stream(timeout=TIMEOUT_S)
    sent_ids, answered_ids = _ids(messages), Counter[int]()
    write_failed, ended = False, None
    try:
        for message in messages:
            await stream.write(message)
        await stream.done_writing()
    except grpc.aio.AioRpcError, asyncio.InvalidStateError:
        write_failed = True  # the stream has ended; grpc's client may report that as INTERNAL
    try:
        while (raw := await stream.read()) is not grpc.aio.EOF:
            for answer in control.PipelineResponse.FromString(raw).answers:
                answered_ids[answer.id] += 1
                if answer.HasField("error"):
                    assert decode(answer.error) is not None
    except grpc.aio.AioRpcError as error:
        ended = said(error)
    code = await stream.code()  # a read may return without raising before the status has arrived
    if code is grpc.StatusCode.OK:
        assert answered_ids == sent_ids
    elif not (write_failed and code is grpc.StatusCode.INTERNAL):
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert ended is None or isinstance(ended, InvalidArgument)
    assert answered_ids <= sent_ids


def _ids(messages: list[bytes]) -> Counter[int]:
    """Count the call ids in the messages before the first invalid one."""
    ids = Counter[int]()
    for message in messages:
        try:
            ids.update(call.id for call in control.PipelineRequest.FromString(message).calls)
        except Exception:
            break
    return ids
