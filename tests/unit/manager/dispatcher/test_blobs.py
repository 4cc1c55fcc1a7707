"""Delivery of secrets and configs: encrypted, once per session, and only to the nodes that run
their tasks."""

from collections.abc import AsyncGenerator

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Internal
from swarmnet.core.network.keys.key_chain import Opener
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.dispatcher.assignment import Assignments, NodeAssignment
from swarmnet.manager.dispatcher.network_view import NetworkView, Peer
from swarmnet.manager.dispatcher.session import WorkerSession
from swarmnet.manager.orchestrator import allocator, scheduler

PASSWORD = b"correct horse"
NO_KEYS = SecretBytes(b"")


def assignment(**blobs: bytes) -> NodeAssignment:
    assigned = [dispatcher.AssignedBlob(id=id_, data=data) for id_, data in blobs.items()]
    return NodeAssignment(NO_KEYS, dispatcher.Assignment(blobs=assigned))


async def received(
    opener: Opener, messages: AsyncGenerator[dispatcher.ManagerMessage]
) -> tuple[int, dispatcher.Assignment]:
    """Return the number of blobs that precede the next assignment, and that assignment."""
    ahead = 0
    async for message in messages:
        assert PASSWORD not in message.SerializeToString()
        if message.HasField("assignment"):
            return ahead, opener.opened(message.assignment)
        opener.take(message.blob)
        ahead += 1
    raise AssertionError("the session ended")


async def test_blob_is_sent_once_before_the_assignment_that_needs_it() -> None:
    opener = Opener(bytes(32))
    session = WorkerSession("w1", opener.public)
    messages = session.messages()
    for wanted, ahead in (
        ({"s": PASSWORD, "c": b"x"}, 2),
        ({"s": PASSWORD}, 0),
        ({"s": PASSWORD, "c": b"x"}, 1),
        ({}, 0),
    ):
        session.offer(assignment(**wanted))
        came, opened = await received(opener, messages)
        assert (came, {blob.id: blob.data for blob in opened.blobs}) == (ahead, wanted)
    assert opener._blobs == {}


async def test_network_is_sent_again_only_after_a_change() -> None:
    opener = Opener(bytes(32))
    session = WorkerSession("w2", opener.public)
    messages = session.messages()
    known = ""
    for name, is_sent in (("a", True), ("a", False), ("b", True), ("b", False)):
        network = types.Network(meta=types.Meta(id="n"), name=name)
        peers = {
            f"w{n}": Peer(dispatcher.NetworkPeer(node_id=f"w{n}", node_index=n).SerializeToString())
            for n in (1, 2, 3)
        }
        own = dispatcher.Assignment(node_index=2, node_id=known)  # something else that changes each time
        networks = {"n": NetworkView(network, peers)}
        session.offer(NodeAssignment(NO_KEYS, own, networks))
        known += "x"
        assignment = (await anext(messages)).assignment
        assert bool(assignment.networks[0].network.name) == is_sent
        (assigned,) = opener.opened(assignment).networks
        assert (assigned.network.name, [each.node_index for each in assigned.peers]) == (name, [1, 3])
    for partial in ({"unchanged": True}, {"delta": True}):
        with pytest.raises(Internal, match="was never sent"):
            Opener(bytes(32)).opened(dispatcher.Assignment(networks=[{"network": network, **partial}]))


def test_blob_without_a_key_offer_is_refused() -> None:
    with pytest.raises(Internal, match="cannot decrypt"):
        Opener(bytes(32)).take(dispatcher.SealedBlob(sealed=b"junk"))


def test_node_gets_a_tasks_blobs_until_the_task_is_stopped() -> None:
    state = new_state()
    secrets = [types.FileReference(id="s", name="password", target="/run/secrets/password")]
    data = [store.SecretData(meta=types.Meta(id=id_), data=PASSWORD) for id_ in ("s", "unused")]
    service = local.service("db", secrets=secrets, constraints=["node.hostname==w1"])
    local.fill(state, local.node("w1", 1), local.node("w2", 2), *data, service)
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)

    def held_by(node_id: str) -> list[str]:
        assignments = Assignments(state, ())
        node = assignments.node(node_id)
        assert node is not None
        return [blob.id for blob in assignments.of(node).base.blobs]

    assert (held_by("node-w1"), held_by("node-w2")) == (["s"], [])
    local.remove(state, types.Service, "svc-db")
    local.settle(state, trusting_orchestrator().plan)
    assert held_by("node-w1") == []
