"""Event RPCs: retained events, following, and resuming after a disconnect."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.control_api import FakeManagers, WatchContext, make_api, make_swarm
from tests.unit.local_raft import LocalRaft, fill, network, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(swarm: Store) -> Control:
    return make_api(swarm, FakeManagers())


async def all_of(api: Control, **fields: Any) -> list[types.Event]:
    context: Any = WatchContext()
    return [each async for each in api.Events(control.EventsRequest(**fields), context)]


async def test_retained_events_are_streamed_in_order(api: Control, swarm: Store) -> None:
    received = await all_of(api)
    assert received == list(swarm.state.all(types.Event))
    keys = await all_of(api, types=[types.EVENT_TYPE_KEY])
    assert {each.type for each in keys} == {types.EVENT_TYPE_KEY}
    assert 0 < len(keys) < len(received)
    assert await all_of(api, after=received[3].meta.id) == received[4:]


async def test_paged_events_match_the_stream(
    api: Control, swarm: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmnet.manager.control.events.PAGE_BYTES", 300)
    request, pages, more = control.EventsRequest(), 0, True
    received: list[types.Event] = []
    while more:
        page = await api.ListEvents(request, WatchContext())
        received += page.events
        more, pages, request.after = page.more, pages + 1, received[-1].meta.id
    assert pages > 1
    assert received == await all_of(api)


async def test_since_and_until_bound_the_times() -> None:
    now = [1000.0]
    swarm = Store(new_state(), lambda: now[0])
    swarm.attach(LocalRaft(swarm))
    fill(swarm.state)
    api = make_api(swarm, FakeManagers())
    for number in range(1, 5):
        now[0] = 1000.0 + number
        await swarm.transact(lambda t, n=number: t.put(network(f"n{n}", index=n)))  # type: ignore[misc]
    names = [
        event.subjects[0].name
        for event in await all_of(api, since=stamp(1002), until=stamp(1003), types=[types.EVENT_TYPE_NETWORK])
    ]
    assert names == ["n2", "n3"]


async def following(api: Control, **fields: Any) -> tuple[AsyncIterator[types.Event], asyncio.Future[Any]]:
    """Start following events. Return the stream and a future for its first event."""
    context: Any = WatchContext()
    events = api.Events(control.EventsRequest(follow=True, **fields), context)
    first = asyncio.ensure_future(anext(events))
    await context.begun.wait()
    return events, first


async def test_following_survives_a_snapshot_restore(api: Control, swarm: Store) -> None:
    last = list(swarm.state.all(types.Event))[-1].meta.id
    events, first = await following(api, after=last)
    put(swarm.state, network("early", index=7))  # does not notify the subscription
    swarm.restore(swarm.freeze()())
    assert (await first).subjects[0].name == "early"
    await swarm.transact(lambda t: t.put(network("late", index=8)))
    assert (await anext(events)).subjects[0].name == "late"


async def test_following_stops_at_until(api: Control, swarm: Store) -> None:
    last = list(swarm.state.all(types.Event))[-1].meta.id
    until = swarm.now()
    until.FromNanoseconds(until.ToNanoseconds() + 50_000_000)
    async with asyncio.timeout(TIMEOUT_S):
        assert await all_of(api, after=last, follow=True, until=until) == []
