"""On a full disk, only the changes that free it, and some upkeep, may use the journal's reserve."""

from dataclasses import replace
from pathlib import Path

import pytest
from tests.sim.memory_disk import MemoryDisk
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.raft_log import KEY, SMALL, filled, put

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.schema import new_state
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.segments import Priority
from swarmnet.manager.reserve import ReserveProposer
from swarmnet.manager.store import Store


class FullRaft(local.LocalRaft):
    async def propose(self, command, timeout_s=5.0, priority=Priority.ORDINARY):
        if priority is not Priority.CLEANUP or len(command) > 10_000:
            raise ResourceExhausted("the disk is full")
        return await super().propose(command)


async def test_removals_pass_but_a_crash_loop_does_not():
    store, plan = Store(state := new_state()), trusting_orchestrator().plan
    store.attach(ReserveProposer(FullRaft(store), state))
    config = types.Config(meta=types.Meta(id="large"), name="large", data=bytes(100_000))
    local.fill(state, local.node("w1", 1), local.service("crash"), local.service("hog"), config)
    local.settle(state, plan)
    crashed, hog = sorted(local.tasks(state), key=lambda each: each.service_id)
    local.report(state, crashed.meta.id, types.TASK_STATE_FAILED)
    with pytest.raises(ResourceExhausted):
        await store.transact(lambda t: plan(t, local.NOW + 60))
    await store.transact(lambda t: t.remove(state.get(types.Config, "large")))
    await store.transact(lambda t: t.remove(state.get(types.Service, "svc-hog")))
    await store.transact(lambda t: plan(t, local.NOW + 60))
    assert state.get(types.Task, hog.meta.id).desired_state == types.TASK_STATE_REMOVE
    assert not list(state.named(types.Config, "large"))


def test_reserve_outlasts_lower_priorities_and_restarts_and_is_renewed():
    disk, folder, layout = MemoryDisk(), Path("/raft"), replace(SMALL, cleanup_bytes=1024)
    filled(disk, folder, 0, layout=SMALL)
    for _ in range(2):
        disk.capacity_bytes = disk.used_bytes()
        for priority in Priority:
            journal = Journal.open(disk, folder, KEY, None, layout)
            journal.claim(100, priority)
            while journal.has_space(100, priority=priority):
                put(journal, 1, bytes(100))
        disk.capacity_bytes = 1 << 40
        put(journal, 1, bytes(100))
