"""Stored endpoints with an owner that the managers know nothing about."""

from collections.abc import AsyncIterator, Callable
from ipaddress import ip_address

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, make_api
from tests.unit.manager.loops.test_loops_leader import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InUse
from swarmnet.core.network.endpoints import Endpoint, verify
from swarmnet.core.network.keys import rotation
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.migrations.task_attachments import may_sign
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.endpoint_keys import ANNOUNCE_S, EndpointKeys, replace_endpoint_key
from swarmnet.manager.network.endpoints import create_endpoint
from swarmnet.manager.network.keymanager import KeyManager, rekey_without, request_rotation
from swarmnet.manager.orchestrator.allocator import Allocator

NET = "net-net"


def connect(node: str) -> Callable[[Transaction], None]:
    owner = types.EndpointOwner(kind="test")
    return lambda transaction: create_endpoint(
        transaction, f"on-{node}", f"node-{node}", NET, owner, names=(), claimed=None
    )


@pytest.fixture
async def swarm() -> AsyncIterator[Swarm]:
    made = Swarm()
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
def state() -> State:
    made = new_state()
    local.fill(made, local.node("w1", 1), local.network("net"))
    return made


async def test_endpoints_alone_get_a_networks_keys_and_rotate_them(swarm: Swarm) -> None:
    state, (w1, w2, w3) = swarm.store.state, swarm.workers
    for node in ("w1", "w2"):
        await swarm.store.transact(connect(node))
    for worker, peer in ((w1, w2), (w2, w1)):
        await worker.until(
            lambda a, id_=peer.node_id: [p.node_id for n in a.networks for p in n.peers] == [id_]
        )
    await swarm.store.transact(lambda t: request_rotation(t, [NET], "requested"))
    await swarm.until(lambda: rotation.RETIRE in swarm.phases())
    swarm.now += 10
    w1.acknowledge()
    for worker in (w1, w2):
        await worker.until(lambda a: [e.number for k in a.keys if k.scope == NET for e in k.epochs] == [2])
    assert not any(keys.scope == NET for each in w3.received for keys in each.keys)
    assert (state.ids(types.Service), state.ids(types.Task)) == ([], [])

    with pytest.raises(InUse, match="in use by endpoint on-w"):
        await make_api(swarm.store, FakeManagers()).RemoveNetwork(control.GetRequest(ref="net"), None)
    await swarm.store.transact(lambda t: t.remove(state.get(types.NetworkEndpoint, "on-w2")))
    await w2.until(lambda a: not a.networks and all(keys.scope != NET for keys in a.keys))
    await w1.until(lambda a: not a.networks[0].peers)
    withdrawn = [list(each.nodes) for each in state.all(types.Event) if each.action == "withdraw"]
    assert withdrawn == [["node-w2"]]


def test_rotation_stops_waiting_for_a_node_whose_endpoint_is_removed(state: State) -> None:
    keys = KeyManager(Acknowledgements(state))
    local.commit(state, connect("w1"))
    local.commit(state, lambda t: request_rotation(t, [NET], "requested"))
    local.settle(state, keys.plan)
    assert state.get(types.KeyScope, NET).phase == rotation.PREPARE
    local.remove(state, types.NetworkEndpoint, "on-w1")
    local.settle(state, keys.plan)
    assert [epoch.number for epoch in state.get(types.KeyScope, NET).epochs] == [2]


def is_rejected_after(
    state: State, first: Callable[[Transaction], object], second: Callable[[Transaction], object]
) -> bool:
    """Decide both on the same state, commit the first, and report whether the second is rejected."""
    late = Transaction(state)
    second(late)
    command = late.command(stamp(local.NOW))
    local.commit(state, first)
    return isinstance(state.apply(state.index + 1, command.SerializeToString()), Rejected)


@pytest.mark.parametrize("user", ["endpoint", "task", "service"])
@pytest.mark.parametrize("order", [1, -1], ids=["endpoint first", "endpoint second"])
def test_concurrent_allocations_never_share_an_address(state: State, user: str, order: int) -> None:
    if user == "service":
        local.put(state, local.service("web", 0, [NET]))
    elif user == "task":
        local.put(state, types.Task(meta=types.Meta(id="t"), spec=types.ServiceSpec(networks=[NET])))
    other = connect("w2") if user == "endpoint" else lambda t: Allocator().plan(t, local.NOW)
    assert is_rejected_after(state, *(connect("w1"), other)[::order])


def test_endpoint_created_during_a_node_removal_makes_it_retry(state: State) -> None:
    assert is_rejected_after(state, connect("w1"), lambda t: rekey_without(t, "node-w1", "node removed"))


def test_stored_endpoint_is_signed_again_with_a_new_key(state: State) -> None:
    local.commit(state, connect("w1"))
    local.commit(state, lambda t: replace_endpoint_key(t, local.NOW))
    local.settle(state, EndpointKeys(may_sign).plan, now=local.NOW + ANNOUNCE_S)
    (stored,) = state.all(types.NetworkEndpoint)
    endpoint = Endpoint(NET, "on-w1", ip_address("10.0.1.2"), stored.interface.mac, "node-w1")
    assert verify(state.cluster().endpoint_public_key, endpoint, stored.interface.signature)
