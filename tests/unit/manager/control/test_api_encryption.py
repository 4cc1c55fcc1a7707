"""Encryption RPCs: which nodes are queried, and how their responses are combined."""

from collections.abc import Collection

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import edit, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store


class Nodes:
    """Fake nodes: w1 responds and w2 has no session. `queries` records each query and its targets."""

    def __init__(self) -> None:
        self.queries: list[tuple[dispatcher.Question, list[str]]] = []

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        self.queries.append((question, list(node_ids)))
        return {each: self._answer(each) for each in node_ids}

    @staticmethod
    def _answer(node_id: str) -> dispatcher.Answer:
        if node_id == "node-w2":
            return dispatcher.Answer(error="it has no session")
        tunnel = encryption.Tunnel(peer_node_id="node-w2", epoch=1)
        network = encryption.NetworkEncryption(network_id="net-front", tunnels=[tunnel])
        peers = [encryption.PeerProbes(peer_node_id="node-w2", sent=10)]
        return dispatcher.Answer(
            encryption=encryption.NodeEncryption(networks=[network]),
            probes=encryption.NodeProbes(peers=peers),
        )


@pytest.fixture
def swarm() -> Store:
    """Tasks of the encrypted network on both workers."""
    made = make_swarm()
    edit(made.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    for name in ("w1", "w2"):
        task = types.Task(
            meta=types.Meta(id=f"task-{name}"),
            node_id=f"node-{name}",
            state=types.TASK_STATE_RUNNING,
            desired_state=types.TASK_STATE_RUNNING,
            spec=types.ServiceSpec(networks=["net-front"]),
        )
        put(made.state, task)
    return made


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


@pytest.fixture
def api(swarm: Store, nodes: Nodes) -> Control:
    return make_api(swarm, FakeManagers(), nodes.ask)


@pytest.mark.parametrize("networks", [[], ["front"]])
async def test_all_nodes_of_the_networks_are_queried(networks: list[str], api: Control, nodes: Nodes) -> None:
    answer = await api.GetEncryption(control.GetEncryptionRequest(networks=networks), NO_CONTEXT)
    ((question, targets),) = nodes.queries
    assert (list(question.encryption.network_ids), targets) == (["net-front"], ["node-w1", "node-w2"])
    answered, silent = answer.nodes
    assert (answered.node_id, answered.hostname, answered.error) == ("node-w1", "w1", "")
    assert [network.name for network in answered.networks] == ["front"]
    assert answered.networks[0].tunnels[0].peer_hostname == "w2"
    assert (silent.hostname, silent.error) == ("w2", "it has no session")


async def test_all_nodes_of_a_network_probe_each_other(api: Control, nodes: Nodes) -> None:
    answer = await api.VerifyEncryption(control.VerifyEncryptionRequest(network="front"), NO_CONTEXT)
    ((question, targets),) = nodes.queries
    assert (question.probe.network_id, targets) == ("net-front", ["node-w1", "node-w2"])
    assert [(node.hostname, node.error) for node in answer.nodes] == [("w1", ""), ("w2", "it has no session")]
    assert answer.nodes[0].peers[0].peer_hostname == "w2"


async def test_unencrypted_network_is_rejected(api: Control, nodes: Nodes) -> None:
    with pytest.raises(FailedPrecondition, match="network plain is not encrypted"):
        await api.GetEncryption(control.GetEncryptionRequest(networks=["plain"]), NO_CONTEXT)
    with pytest.raises(FailedPrecondition, match="network plain is not encrypted"):
        await api.VerifyEncryption(control.VerifyEncryptionRequest(network="plain"), NO_CONTEXT)
    assert nodes.queries == []


async def test_verification_needs_two_nodes(api: Control, swarm: Store, nodes: Nodes) -> None:
    edit(swarm.state, types.Task, "task-w2", lambda t: setattr(t, "state", types.TASK_STATE_SHUTDOWN))
    with pytest.raises(FailedPrecondition, match="tasks on 2 nodes, not 1"):
        await api.VerifyEncryption(control.VerifyEncryptionRequest(network="front"), NO_CONTEXT)
    assert nodes.queries == []
