"""A leader with a plain network on two workers, for the tests of its steps."""

from typing import Any, Final

from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.changes.encrypting import progress_word
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager
from swarmnet.manager.network.steps import awaited_nodes
from swarmnet.manager.store import Store

NET: Final = "net-net"


class Swarm:
    """The workers w1 and w2 have the indices 1 and 2."""

    def __init__(self) -> None:
        store = Store(new_state())
        store.attach(local.LocalRaft(store))
        self.state, self.now, self.api = store.state, local.NOW, make_api(store, FakeManagers())
        nodes = [local.node(f"w{n}", n, capabilities={"underlay_mtu": 1500}) for n in (1, 2)]
        running, spec = types.TASK_STATE_RUNNING, types.ServiceSpec(networks=[NET])
        tasks = (
            types.Task(
                meta={"id": e.hostname}, node_id=e.meta.id, state=running, desired_state=running, spec=spec
            )
            for e in nodes
        )
        plain = local.network("net", encrypted=False)
        plain.port = 4789
        local.fill(self.state, *nodes, plain, *tasks)
        self.new_leader()

    @property
    def network(self) -> types.Network:
        return self.state.get(types.Network, NET)

    def new_leader(self) -> None:
        self.acks = Acknowledgements(self.state)
        self._keys = KeyManager(self.acks)

    async def update(self, **fields: Any) -> types.Network:
        return await self.api.UpdateNetwork(control.UpdateNetworkRequest(ref="net", **fields), NO_CONTEXT)

    def look(self, after_s: float = 0) -> str:
        """Let the leader take the steps that it can, and return the network's progress."""
        self.now += after_s
        local.settle(self.state, self._keys.plan, now=self.now)
        return progress_word(self.network)

    def report(self, *workers: str, on_network: bool = True, switched: bool = False, **fields: Any) -> None:
        """Report the current step and that all peers are heard, unless `fields` say otherwise."""
        scope = {"scope": NET, "step": self.network.step, "heard": [1, 2], **fields}
        for each in workers:
            report = dispatcher.KeyReport(scopes=[{"scope": GOSSIP_SCOPE}, *[scope] * on_network])
            if not on_network:
                report.inventory.tag = self.acks.inventories.assign(f"node-{each}", ())
            report.inventory.switched.extend([NET] * switched)
            self.acks.put(f"node-{each}", report)

    def change_node(self, worker: str, **fields: Any) -> None:
        local.edit(
            self.state, types.Node, f"node-{worker}", lambda node: node.MergeFrom(types.Node(**fields))
        )

    def awaited(self) -> dict[str, str]:
        return {each.hostname: each.reason for each in awaited_nodes(self.state, self.acks, self.network)}
