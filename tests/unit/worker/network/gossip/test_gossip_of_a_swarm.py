"""The managers' assignments contain everything needed for gossip from the first epoch on."""

from random import Random

from tests.support.assignments import message_of
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.endpoints import public_key
from swarmnet.core.network.gossip.members import State as Membership
from swarmnet.core.network.gossip.protocol import Gossip
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.worker.network.keys.scopes import parse_scopes

KEYS = {name: PairKey(SecretBytes(name.encode() * 16)) for name in ("w1", "w2", "w3")}


def address(name: str) -> str:
    return f"192.0.2.{name[1:]}:7946"


def swarm() -> State:
    state = new_state()
    manager = types.Node(
        meta=types.Meta(id="node-m1"), role=types.ROLE_MANAGER, key_derivation=types.KEY_DERIVATION_GOSSIP
    )
    workers = [
        local.node(
            name,
            number,
            address=address(name),
            state=types.NODE_STATE_READY,
            pair_key=key.public,
            signing_key=key.signing_key,
        )
        for number, (name, key) in enumerate(KEYS.items(), 1)
    ]
    local.fill(state, manager, *workers)
    signing = public_key(SecretBytes(bytes(range(32))))
    local.edit(state, types.Cluster, "cluster", lambda c: setattr(c, "endpoint_public_key", signing))
    return state


def worker(name: str, assignment: dispatcher.Assignment) -> Gossip:
    """Return a gossip node configured from its assignment, in the same order as the agent does it."""
    core = Gossip(
        f"node-{name}",
        address(name),
        boot=int(name[1:]),
        started_ms=1,
        randomness=Random(1),
        pair_key=KEYS[name],
        meta=b"",
    )
    core.start(0.0)
    core.set_endpoint_key(assignment.endpoint_public_key)
    core.set_pair_keys(assignment.voucher, {each.node_id: each.pair_key for each in assignment.gossip_peers})
    for epochs in parse_scopes(assignment.keys)[0].values():
        core.set_epochs(epochs)
    core.join([(each.node_id, each.address) for each in assignment.gossip_peers])
    return core


def test_workers_form_a_cluster_from_their_assignments() -> None:
    state = swarm()
    assignments = Assignments(state, ())
    nodes = {each.meta.id: each for each in state.all(types.Node)}
    assigned = {name: message_of(assignments.of(nodes[f"node-{name}"])).assignment for name in KEYS}
    cores = {address(name): worker(name, assignment) for name, assignment in assigned.items()}
    for step in range(40):
        now = step / 10
        for core in cores.values():
            core.tick(now)
            out = core.take()
            for to, datagram in out.datagrams:
                cores[to].receive(datagram, now)
            for sync in out.syncs:
                request = core.sync_begun(sync.ticket, bytes(16))
                assert request is not None
                core.sync_answered(
                    sync.ticket, cores[sync.address].receive_sync(request, bytes(16), now), now
                )
    for core in cores.values():
        assert [each.state for each in core.members()] == [Membership.ALIVE] * 3
        assert not [name for name in core.counters() if name == "dropped_unvouched"]


def test_gossip_epochs_say_that_they_use_pair_keys() -> None:
    """A 0.8.0 worker would otherwise send under a key that all members share, which this release refuses."""
    state = swarm()
    (keys,) = message_of(Assignments(state, ()).of(state.get(types.Node, "node-w1"))).assignment.keys
    assert [each.derivation for each in keys.epochs] == [types.KEY_DERIVATION_PAIRS]
