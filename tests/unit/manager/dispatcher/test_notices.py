"""Workers' notices: attributed to their sender, bounded, and kept apart from other events."""

import asyncio
import tracemalloc
from collections.abc import AsyncIterator, Sequence

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.manager.dispatcher.notices import MAX_DISTINCT_NOTICES, Notices


class Collector:
    def __init__(self) -> None:
        self.state = new_state()
        local.fill(self.state, local.node("w1", 1), local.node("w2", 2), local.network("net"))
        self.delivered: asyncio.Queue[list[types.Event]] = asyncio.Queue()
        self.notices = Notices(self.state, self.take, window_s=0.01)

    async def take(self, events: Sequence[types.Event], request_id: str) -> None:
        await self.delivered.put(list(events))

    async def next(self) -> list[types.Event]:
        async with asyncio.timeout(TIMEOUT_S):
            return await self.delivered.get()


@pytest.fixture
async def collector() -> AsyncIterator[Collector]:
    made = Collector()
    running = asyncio.create_task(made.notices.run())
    yield made
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


def notice(reason: str, **fields: str) -> dispatcher.NodeNotice:
    return dispatcher.NodeNotice(**{"action": "repair", "reason": reason, **fields})


async def test_notice_names_its_node_network_and_peer(collector: Collector) -> None:
    path = notice("narrow", action="path", network_id="net-net", peer_node_id="node-w2")
    collector.notices.note("node-w1", [path, path])
    collector.notices.note("node-w2", [notice("x" * 1000, network_id="gone", peer_node_id="gone")])
    first, second = await collector.next()
    assert (first.type, first.action, first.count) == (types.EVENT_TYPE_NODE, "path", 2)
    assert (list(first.nodes), first.subjects[0].name) == (["node-w1", "node-w2"], "net")
    assert (list(second.nodes), list(second.subjects), len(second.reason)) == (["node-w2"], [], 300)


async def test_node_cannot_flood_or_forge_other_actions(collector: Collector) -> None:
    collector.notices.note("node-w1", [notice("x", action="fence"), notice("x", action="create")])
    collector.notices.note("node-w1", [notice(f"{n}") for n in range(100)])
    collector.notices.note("node-w2", [notice("heard all the same")])
    events = await collector.next()
    assert [each.action for each in events] == ["repair"] * (MAX_DISTINCT_NOTICES + 1)
    assert list(events[-1].nodes) == ["node-w2"]
    collector.notices.note("node-w1", [notice("in the next window")])
    assert [each.reason for each in await collector.next()] == ["in the next window"]


async def test_notices_do_not_evict_other_events(collector: Collector) -> None:
    """Notices have their own retention category."""
    one = types.Event(type=types.EVENT_TYPE_NODE, action="join", reason="history")
    local.commit(collector.state, lambda t: t.add_event(one))
    for _ in range(12):
        events = [types.Event(type=types.EVENT_TYPE_NODE, action="repair") for _ in range(500)]
        local.commit(collector.state, lambda t, events=events: [t.add_event(each) for each in events])  # type: ignore[misc]
    kept = list(collector.state.all(types.Event))
    assert [each.reason for each in kept if each.action == "join"] == ["history"]
    assert sum(each.action == "repair" for each in kept) == 1000


async def test_long_notices_are_truncated_before_they_are_queued(collector: Collector) -> None:
    tracemalloc.start()
    try:
        for number in range(MAX_DISTINCT_NOTICES):
            long = f"{number}" + "x" * 100_000
            collector.notices.note("node-w1", [notice(long, network_id=long, peer_node_id=long)])
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 500_000
    assert len(await collector.next()) == MAX_DISTINCT_NOTICES


@pytest.mark.parametrize(
    ("seconds", "shown"), [(86400, "1970-01-02T00:00:00Z"), (0, None), (2**62, None), (-(2**62), None)]
)
async def test_late_repair_has_its_network_name_and_any_valid_time(
    collector: Collector, seconds: int, shown: str | None
) -> None:
    late = notice("route restored: 1", network_id="net-net")
    late.repaired_at.seconds = seconds
    collector.notices.note("node-w1", [late])
    (event,) = await collector.next()
    assert (event.subjects[0].name, event.attributes.get("repaired-at")) == ("net", shown)
