"""Refused calls become audit events: aggregated, bounded and recorded once."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.control_api import (
    NO_CONTEXT,
    FakeManagers,
    make_api,
    make_swarm,
    named,
)

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    BadToken,
    InvalidArgument,
    NoLeader,
    PermissionDenied,
    SwarmScoped,
    Unauthenticated,
)
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.server.refusals import MAX_DISTINCT_REFUSALS, Refusals

BAD_TOKEN = BadToken("A valid join token is necessary to join this cluster")


class Recorder:
    """Collects delivered events. The first `failures` deliveries fail."""

    def __init__(self) -> None:
        self.delivered: asyncio.Queue[tuple[list[types.Event], str]] = asyncio.Queue()
        self.attempts: list[str] = []
        self.failures = 0
        self.refusals = Refusals(self.take, window_s=0.01)

    async def take(self, events: Sequence[types.Event], request_id: str) -> None:
        self.attempts.append(request_id)
        if len(self.attempts) <= self.failures:
            raise NoLeader
        await self.delivered.put((list(events), request_id))

    async def next(self) -> list[types.Event]:
        async with asyncio.timeout(TIMEOUT_S):
            return (await self.delivered.get())[0]


@pytest.fixture
async def recorder() -> AsyncIterator[Recorder]:
    made = Recorder()
    running = asyncio.create_task(made.refusals.run())
    yield made
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_equal_refusals_become_one_event_with_a_count(recorder: Recorder) -> None:
    for _ in range(1000):
        recorder.refusals.note(BAD_TOKEN, address="203.0.113.9")
    recorder.refusals.note(Unauthenticated("no longer"), node_id="node-w1", via="node-m2")
    bad_tokens, former = await recorder.next()
    assert (bad_tokens.type, bad_tokens.action, bad_tokens.count) == (types.EVENT_TYPE_KEY, "refuse", 1000)
    assert dict(bad_tokens.attributes) == {"address": "203.0.113.9", "code": "BAD_TOKEN"}
    assert bad_tokens.reason == BAD_TOKEN.message
    assert (list(former.nodes), former.attributes["via"], former.count) == (["node-w1"], "node-m2", 1)


async def test_invalid_requests_are_not_recorded(recorder: Recorder) -> None:
    recorder.refusals.note(InvalidArgument("no such option"))
    recorder.refusals.note(PermissionDenied("not with this role"), node_id="node-w1")
    (event,) = await recorder.next()
    assert event.attributes["code"] == "PERMISSION_DENIED"


async def test_many_addresses_do_not_make_many_events(recorder: Recorder) -> None:
    for number in range(10_000):
        recorder.refusals.note(BAD_TOKEN, address=f"2001:db8::{number:x}")
    events = await recorder.next()
    assert len(events) == MAX_DISTINCT_REFUSALS + 1
    assert sum(each.count for each in events) == 10_000
    assert "address" not in events[-1].attributes


async def test_failed_delivery_is_retried_with_the_same_request_id(recorder: Recorder) -> None:
    recorder.failures = 2
    recorder.refusals.note(BAD_TOKEN)
    assert [each.count for each in await recorder.next()] == [1]
    assert len(recorder.attempts) == 3
    assert len(set(recorder.attempts)) == 1


async def test_another_manager_can_record_only_bounded_refusals() -> None:
    swarm = make_swarm()
    api = make_api(swarm, FakeManagers())
    before = len(list(swarm.state.all(types.Event)))
    forged = types.Event(
        meta=types.Meta(id="0" * 20),
        type=types.EVENT_TYPE_NODE,
        action="retire",
        reason="r" * 5000,
        count=3,
        attributes={"address": "a" * 5000, "other": "x"},
    )
    request = control.NoteRefusalsRequest(refusals=[forged] * 1000, request_id="one")
    for _ in range(2):  # a retry
        await api.NoteRefusals(request, NO_CONTEXT)
    events = list(swarm.state.all(types.Event))[before:]
    assert len(events) == 2 * MAX_DISTINCT_REFUSALS
    assert {(each.type, each.action, each.count) for each in events} == {(types.EVENT_TYPE_KEY, "refuse", 3)}
    assert sum(each.ByteSize() for each in events) < 40_000
    assert "other" not in events[0].attributes


async def test_a_refused_attachment_names_the_network(recorder: Recorder) -> None:
    set_caller(Caller("node-w1", CallerRole.CLIENT))
    api = make_api(make_swarm(), FakeManagers(), refused=recorder.refusals.note_attachment)
    with pytest.raises(SwarmScoped):
        await named("AttachNetwork", "front")(api)
    (event,) = await recorder.next()
    assert [(each.id, each.name) for each in event.subjects] == [("net-front", "front")]
    assert event.attributes["code"] == "SWARM_SCOPED"
