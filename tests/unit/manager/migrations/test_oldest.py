"""The raise of older state, which precedes every other command of a leader."""

import asyncio

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import OLDEST, UNKNOWN, cluster_version
from swarmnet.core.errors import NoLeader
from swarmnet.core.limits import EPOCHS_SKIPPED
from swarmnet.core.schema import new_state
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.manager.loops.leadership import Leadership
from swarmnet.manager.loops.loop import BATCH
from swarmnet.manager.migrations.oldest import migrate
from swarmnet.manager.store import Store


def stored(version, *objects):
    store = Store(new_state(), lambda: local.NOW)
    store.attach(local.LocalRaft(store))
    local.fill(store.state, *objects, version=version)
    return store


@pytest.mark.parametrize("version", [UNKNOWN, OLDEST - 1])
async def test_nothing_is_written_before_the_raise(version):
    store = stored(version, local.node("w1", 1, capabilities={"cluster_version": 2}))
    before = store.state.index
    with pytest.raises(NoLeader):
        await store.transact(lambda transaction: transaction.put(local.service("web")))
    await migrate(store)
    cluster = store.state.cluster()
    assert (cluster.cluster_version, cluster.meta.version) == (OLDEST, before + 1)
    assert cluster.HasField("unlisted_clients_before") == (version == UNKNOWN)
    await store.transact(lambda transaction: transaction.put(local.service("web")))


async def test_loops_start_on_migrated_state_even_if_a_command_fails():
    store, seen = stored(UNKNOWN, local.node("w1", 1, fenced=True)), asyncio.Queue()
    store._raft.failures.append(NoLeader())

    class Loops:
        async def start(self):
            node = store.state.get(types.Node, "node-w1")
            seen.put_nowait((cluster_version(store.state), node.fenced, node.state))

        async def stop(self):
            pass

    leadership = Leadership(store, Loops, migrate)
    leadership.set_leader(leads=True)
    running = asyncio.create_task(leadership.run())
    assert await asyncio.wait_for(seen.get(), TIMEOUT_S) == (OLDEST, False, types.NODE_STATE_DOWN)
    await cancel_and_wait(running)


@pytest.mark.parametrize("version", [UNKNOWN, OLDEST])
async def test_only_scopes_with_unpaired_epochs_get_new_keys(version):
    networks = [local.network(f"n{n}", f"10.{n >> 8}.{n & 255}.0/24", n) for n in range(1, BATCH + 3)]
    state = (store := stored(version, *networks)).state
    paired, *shared = (each.meta.id for each in networks)
    local.edit(state, types.KeyScope, "gossip", lambda scope: scope.epochs[0].unpaired.append("node-w1"))
    for id_ in shared:
        local.edit(state, types.KeyScope, id_, lambda scope: scope.epochs[0].ClearField("derivation"))
    before = {each.meta.id: dict(each.secrets) for each in state.all(store_pb2.ScopeSecrets)}
    await migrate(store)
    assert state.get(store_pb2.ScopeSecrets, paired).secrets == before[paired]
    for id_ in ("gossip", *shared):
        (epoch,) = state.get(types.KeyScope, id_).epochs
        assert (epoch.derivation, epoch.unpaired) == (types.KEY_DERIVATION_PAIRS, [])
        assert epoch.number > EPOCHS_SKIPPED
        (secret,) = state.get(store_pb2.ScopeSecrets, id_).secrets.values()
        assert secret != before[id_][1]
    index = state.index
    await migrate(store)
    assert state.index == index
