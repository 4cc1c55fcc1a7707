"""Years of a gossip cluster in minutes: what may go wrong is simulated, the quiet between is skipped.

Nobody is ever given up unless a probe came to nothing first: all pings, all helpers and the sync by TCP, each
for a datagram that was lost. With few losses that is rare, and until then nothing changes. So the number of
probes until the next one that fails is drawn (geometric), and their time counts as simulated. Then a cluster
of real cores, which has been running under the same losses all along, sees its next probe fail, and runs
until all is quiet again.

That failure comes from the wire alone. On each way to an answer some datagram has to be lost; of the r that
are left on a way, the next one is lost with the probability p / (1 - (1 - p)^r), and thus every way of
failing comes as often as it does by itself. No core is touched, and all else is lost as always.

test_gossip_years.py compares it with a cluster of which nothing is skipped.
"""

from __future__ import annotations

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
"""In so much time a probe that was begun has come to nothing, and who was suspected has mostly refuted."""
REST_NODE_S: Final = 60.0
"""Seconds until the next one, times the nodes. Two nodes are a little more patient than usual for some
seconds after a suspicion: the fewer there are, the more that counts."""
_TO_TARGET, _TO_HELPER = 2, 4
"""Datagrams from a ping, or from the request for one, to its ack."""
_PINGS: Final = 3
_WARM_S: Final = 8.0


def failing(loss: float, datagrams: int) -> float:
    """The probability that one of so many is lost."""
    return float(1 - (1 - loss) ** datagrams)


def probe_fails(loss: float, nodes: int, timing: Timing) -> float:
    """The probability that a probe comes to nothing by losses alone."""
    helpers = min(timing.indirect_probes, nodes - 2)
    pings = failing(loss, _TO_TARGET) ** _PINGS
    return pings * failing(loss, _TO_HELPER) ** helpers * failing(loss, len(SEGMENTS_S))


class Years:
    """A settled cluster under losses, and what happened in `node_hours` of it."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        loss: float,
        timing: Timing | None = None,
        run: Callable[[Cluster, float], object] = Cluster.run,
    ) -> None:
        self.cluster = Cluster(seed, nodes, timing)
        self.cluster.acquaint()
        self.cluster.run(_WARM_S)
        self.cluster.on_event = self._saw
        self.cluster.wire = self._wire = Wire(loss)
        self.cluster.run(_WARM_S)
        self.node_hours = 0.0
        self.deaths = 0
        """How often a node held a live one for dead."""
        self._run = run
        self._timing = timing or Timing()
        self._refuted = self._incarnations()

    @property
    def refutations(self) -> int:
        """How often a node had to say that it is there."""
        return self._incarnations() - self._refuted

    def live(self, seconds: float) -> None:
        """Plainly: everything simulated."""
        self._run(self.cluster, seconds)
        self.node_hours += seconds * len(self.cluster.nodes) / 3600

    def skip(self) -> None:
        """To the next probe that comes to nothing, and through all that comes of it."""
        nodes = len(self.cluster.nodes)
        chance = probe_fails(self._wire.loss, nodes, self._timing)
        probes = int(log(1 - self.cluster.random.random()) / log(1 - chance))
        self.node_hours += probes * self._timing.probe_period_s / 3600
        self.cluster.wire = unlucky = Unlucky(self._wire.loss, self.cluster)
        while not unlucky.begun:
            self.live(0.05)
        self.live(PROBED_S)
        self.cluster.wire = self._wire
        while not self.cluster.agree_on_members():
            self.live(0.5)
        self.live(REST_NODE_S / nodes)

    def _incarnations(self) -> int:
        """Each refutation is one more."""
        return sum(node.core.members()[0].incarnation for node in self.cluster.nodes.values())

    def _saw(self, _: Node, event: Event) -> None:
        self.deaths += isinstance(event, MemberDown)


class Unlucky(Wire):
    """On this wire the next probe comes to nothing, whosever it is."""

    def __init__(self, loss: float, cluster: Cluster) -> None:
        super().__init__(loss)
        self._cluster = cluster
        self._prober = ""
        self._target = ""
        self._sequence = 0
        self._helpers: dict[str, int] = {}
        """And the sequence number of each one's own ping; 0 until it is sent."""

    @property
    def begun(self) -> bool:
        """Whether that probe is under way."""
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
        """How many datagrams there are from here to the answer; 0: this one has nothing to do with it."""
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
