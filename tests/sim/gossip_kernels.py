"""The workers and kernels of a simulated gossip cluster, which give receipts and await them."""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from random import Random

from tests.sim.cluster import NETWORK, Cluster, Node

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.outbox import EndpointsChanged
from swarmnet.core.network.gossip.receipts import Applied, Withdrawal


@dataclass
class Drain:
    """A withdrawn endpoint. `misled` has the peers whose kernels still had it when its wait ended."""

    node: Node
    endpoint: Endpoint
    began_at: float
    late: tuple[str, ...] = ()
    ended_at: float | None = None
    misled: tuple[str, ...] = ()


class Kernels:
    """Each worker follows its table after a delay, and its kernel keeps that through a crash."""

    def __init__(self, cluster: Cluster, seed: int, longest_pass_s: float = 0.01) -> None:
        self.cluster = cluster
        self.drains: list[Drain] = []
        self.hung: set[str] = set()
        self.down: frozenset[str] = frozenset()
        self.last_resorts: dict[str, frozenset[str]] = {}
        self.backends: dict[str, set[Endpoint]] = defaultdict(set)
        self._delay_s = partial(Random(seed).uniform, 0.0, longest_pass_s)
        self._woken: set[Node] = set()
        self._answering: set[Node] = set()
        cluster.on_output = self._on_output
        for node in cluster.nodes.values():
            self.wake(node)

    def withdraw(self, name: str, endpoint: Endpoint) -> Drain:
        """Await the receipts for an endpoint that the node has just stopped publishing."""
        self.drains.append(drain := Drain(self.cluster.nodes[name], endpoint, self.cluster.now))
        self._await_receipts(drain.node)
        return drain

    def wake(self, node: Node) -> None:
        if node not in self._woken:
            self._woken.add(node)
            self._later(partial(self._begin_pass, node), node)

    def is_on_network(self, node: Node) -> bool:
        return self.cluster.nodes.get(node.name) is node and NETWORK in node.core._networks

    def _later(self, action, node: Node) -> None:
        def unless_crashed():
            if self.cluster.nodes.get(node.name) is node:
                action()

        self.cluster.at(self.cluster.now + self._delay_s(), unless_crashed)

    def _on_output(self, node: Node, events) -> None:
        if any(isinstance(each, EndpointsChanged) for each in events):
            self.wake(node)
        if node.core.owed.has_answers and node not in self._answering:
            self._answering.add(node)
            answers = node.core.owed.take_answers(node.clock.read(self.cluster.now))
            self._later(partial(self._answer, node, answers), node)

    def _answer(self, node: Node, answers) -> None:
        self._answering.remove(node)
        node.core.give_receipts(answers)
        self.cluster.settle(node)

    def _begin_pass(self, node: Node) -> None:
        self._woken.remove(node)
        if node.name not in self.hung and self.is_on_network(node):
            read = node.core.endpoints(NETWORK), node.core.shown_versions(NETWORK)
            self._woken.add(node)  # passes run one at a time
            self._later(partial(self._end_pass, node, *read), node)

    def _end_pass(self, node: Node, endpoints, versions) -> None:
        self._woken.remove(node)
        retained = {each for each in self.backends[node.name] if each.node_id not in versions}
        self.backends[node.name] = retained.union(endpoints)
        if not self.is_on_network(node):
            return
        node.core.owed.offer({NETWORK: Applied(versions, self.last_resorts.get(node.name, frozenset()))})
        if node.core.shown_versions(NETWORK) != versions:
            self.wake(node)
        self._await_receipts(node)

    def _await_receipts(self, node: Node) -> None:
        drains = [each for each in self.drains if each.node is node and each.ended_at is None]
        wanted = {Withdrawal(each.endpoint.id, "web"): each for each in drains}
        awaited = node.core.await_receipts(NETWORK, wanted, self.down, node.clock.read(self.cluster.now))
        for withdrawal, drain in wanted.items():
            drain.late = awaited.get(withdrawal, drain.late)
            if withdrawal not in awaited:
                peers = sorted(node.core._networks[NETWORK].peers - self.down)
                drain.ended_at = self.cluster.now
                drain.misled = tuple(each for each in peers if drain.endpoint in self.backends[each])
        self.cluster.settle(node)
