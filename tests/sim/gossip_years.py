"""Simulate years of a gossip cluster in minutes, by skipping the time between failed probes.

A node is declared dead only after a probe has failed completely: every ping, every indirect probe and the TCP
sync each lost a packet. At low loss this is rare, and nothing changes until it happens. So the number of
probes before the next failure is drawn from a geometric distribution, and their time counts as simulated.
Then a cluster of real nodes, which has been running under the same loss, has its next probe fail, and runs
until it is quiet again.

Only the network causes that failure. Each path to an ack must lose a packet: with r packets left on a path,
the next one is lost with probability p / (1 - (1 - p)^r), so each way of failing has its natural frequency.
The nodes are not modified, and all other packets are lost at the usual rate.

test_gossip_years.py compares the results with a simulation that skips nothing.
"""

from collections.abc import Callable
from math import log
from random import Random
from typing import Final

from tests.sim.cluster import Cluster, Node, read
from tests.sim.gossip_wire import SEGMENTS_S, Wire

from swarmnet.core.network.gossip.messages import Ack, Ping, PingRequest
from swarmnet.core.network.gossip.outbox import Event, MemberDown
from swarmnet.core.network.gossip.timing import Timing

PROBED_S: Final = 0.6
"""The time within which a probe fails and, in most cases, the suspect refutes."""
REST_NODE_S: Final = 60.0
"""The pause after a failed probe in seconds, multiplied by the node count.

A suspicion raises two nodes' health scores for a few seconds, which matters more in small clusters.
"""
_TO_TARGET, _TO_HELPER = 2, 4
"""The number of datagrams in a direct and in an indirect probe."""
_PINGS: Final = 3
_WARM_S: Final = 8.0


def failing(loss: float, datagrams: int) -> float:
    """Return the probability that at least one of the datagrams is lost."""
    return float(1 - (1 - loss) ** datagrams)


def probe_fails(loss: float, nodes: int, timing: Timing) -> float:
    """Return the probability that a probe fails through packet loss alone."""
    helpers = min(timing.indirect_probes, nodes - 2)
    pings = failing(loss, _TO_TARGET) ** _PINGS
    return pings * failing(loss, _TO_HELPER) ** helpers * failing(loss, len(SEGMENTS_S))


class Years:
    """A converged cluster under packet loss, with statistics over `node_hours` of simulated time."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        loss: float,
        timing: Timing | None = None,
        run: Callable[[Cluster, float], object] = Cluster.run,
    ) -> None:
        self.cluster = Cluster(seed, nodes, timing)
        self.cluster.prejoin()
        self.cluster.run(_WARM_S)
        self.cluster.on_event = self._on_event
        self.cluster.wire = self._wire = Wire(loss)
        self.cluster.run(_WARM_S)
        self.node_hours = 0.0
        self.deaths = 0
        """The number of times that a node declared a live member dead."""
        self._run = run
        self._timing = timing or Timing()
        self._refuted = self._incarnations()

    @property
    def refutations(self) -> int:
        """Return the number of suspicions that nodes have refuted."""
        return self._incarnations() - self._refuted

    def live(self, seconds: float) -> None:
        """Simulate the given time without skipping."""
        self._run(self.cluster, seconds)
        self.node_hours += seconds * len(self.cluster.nodes) / 3600

    def skip(self) -> None:
        """Skip to the next failed probe, and simulate it and its consequences."""
        nodes = len(self.cluster.nodes)
        chance = probe_fails(self._wire.loss, nodes, self._timing)
        probes = int(log(1 - self.cluster.random.random()) / log(1 - chance))
        self.node_hours += probes * self._timing.probe_period_s / 3600
        self.cluster.wire = failing_wire = FailingProbeWire(self._wire.loss, self.cluster)
        while not failing_wire.begun:
            self.live(0.05)
        self.live(PROBED_S)
        self.cluster.wire = self._wire
        while not self.cluster.agree_on_members():
            self.live(0.5)
        self.live(REST_NODE_S / nodes)

    def _incarnations(self) -> int:
        """Return the sum of all incarnations, which each refutation raises by one."""
        return sum(node.core.members()[0].incarnation for node in self.cluster.nodes.values())

    def _on_event(self, _: Node, event: Event) -> None:
        self.deaths += isinstance(event, MemberDown)


class FailingProbeWire(Wire):
    """A network on which the next probe by any node fails."""

    def __init__(self, loss: float, cluster: Cluster) -> None:
        super().__init__(loss)
        self._cluster = cluster
        self._prober = ""
        self._target = ""
        self._sequence = 0
        self._helpers: dict[str, int] = {}
        """The sequence number of each relay's own ping, or 0 until it is sent."""

    @property
    def begun(self) -> bool:
        """Report whether the failing probe has started."""
        return bool(self._prober)

    def loses(self, random: Random, source: Node, target: Node, payload: bytes) -> bool:
        ends = (source.name, target.name)
        concerned = not self._prober or self._prober in ends or self._target in ends
        left = self._left(*ends, payload, target) if concerned else 0
        return random.random() < (self.loss / failing(self.loss, left) if left else self.loss)

    def segments(self, random: Random, source: Node, target: Node) -> list[bool]:
        lost: list[bool] = []
        doomed = (source.name, target.name) == (self._prober, self._target)
        for left in range(len(SEGMENTS_S), 0, -1):
            certain = doomed and not any(lost)
            lost.append(random.random() < (self.loss / failing(self.loss, left) if certain else self.loss))
        return lost

    def _left(self, source: str, to: str, payload: bytes, target: Node) -> int:
        """Return the number of datagrams from this one to the probe's ack, or 0 if this one is unrelated."""
        match read(payload, source, target):
            case Ping(sequence=sequence) if not self._prober and not self._cluster.speaker:
                self._prober, self._target, self._sequence = source, to, sequence
                return _TO_TARGET
            case Ping(sequence=sequence) if source == self._prober:
                return _TO_TARGET if sequence == self._sequence else 0
            case Ping(sequence=sequence) if to == self._target and source in self._helpers:
                self._helpers[source] = self._helpers[source] or sequence
                return _TO_HELPER - 1 if sequence == self._helpers[source] else 0
            case PingRequest(sequence=self._sequence) if source == self._prober:
                self._helpers[to] = 0
                return _TO_HELPER
            case Ack(sequence=self._sequence) if to == self._prober:
                return 1
            case Ack(sequence=sequence) if source == self._target and sequence == self._helpers.get(to):
                return 2
        return 0
