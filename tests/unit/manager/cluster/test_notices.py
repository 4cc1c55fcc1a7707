"""The leader records Raft's notices about managers as audit events."""

import asyncio
from collections.abc import Sequence

from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.store.events import DUPLICATE, OUTDATED
from swarmnet.manager.cluster.notices import ManagerNotices


async def test_leader_records_a_notice_once_with_the_managers_name() -> None:
    state, delivered = new_state(), asyncio.Queue[list[types.Event]]()
    local.fill(state, local.node("m2", 2))

    async def take(events: Sequence[types.Event], request_id: str) -> None:
        await delivered.put(list(events))

    leads = False
    notices = ManagerNotices(state, take, lambda: leads, window_s=0.01)
    notices.note("node-m2", DUPLICATE, "unheard:2374")
    leads = True
    for _ in range(2):
        notices.note("node-m2", DUPLICATE, "192.0.2.9:2374")
    notices.note("gone", OUTDATED, "192.0.2.3:2374")
    running = asyncio.create_task(notices.run())
    duplicate, outdated = await asyncio.wait_for(delivered.get(), TIMEOUT_S)
    running.cancel()
    assert (duplicate.type, duplicate.action, duplicate.count) == (types.EVENT_TYPE_NODE, "duplicate", 2)
    assert (duplicate.subjects[0].name, duplicate.attributes["address"]) == ("m2", "192.0.2.9:2374")
    assert "192.0.2.9:2374" in duplicate.reason
    assert (outdated.action, list(outdated.nodes)) == ("outdated", ["gone"])
