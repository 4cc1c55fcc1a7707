"""A seeded simulation of a gossip cluster: random faults, then recovery, then a check of the invariants."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from tests.sim.cluster import NETWORK, Clock, Cluster, Node, signed
from tests.sim.gossip_kernels import Kernels
from tests.sim.gossip_wire import groups

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.members import State
from swarmnet.core.network.gossip.outbox import EndpointsChanged, Event, MemberDown, MemberUp
from swarmnet.core.network.gossip.receipts import RECEIPT_WAIT_S
from swarmnet.core.network.gossip.timing import Timing

TIMING: Final = Timing(dead_keep_s=4.0, tombstone_keep_s=2.0, cleanup_period_s=1.0, reconnect_period_s=2.0)
"""Short retention times, so that a run sees them expire."""
REFUTED_WITHIN_S: Final = 6.0
"""The longest time for which a live, reachable node may be considered dead."""
RECOVERY_S: Final = 60.0
STEPS: Final = 4
LAG_S: Final = 2.5
"""The longest delay of a peer list. It is below `dead_keep_s`, for which a former peer is remembered."""
PREJOINED: Final = 0.75
"""The fraction of runs that start with full member lists. Joining takes as long as the rest of a run."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run: the violated invariant, if any, the datagrams sent and the simulated seconds."""

    seed: int
    violation: str | None
    datagrams: int
    seconds: float
    trace: tuple[str, ...] = ()


class Simulation:
    """One run. All randomness comes from the seed, so it is reproducible."""

    def __init__(self, seed: int, size: int) -> None:
        self.seed = seed
        self.trace: list[str] = []
        self.cluster = Cluster(seed, timing=TIMING)
        self.cluster.on_event = self._on_event
        self.cluster.peers = frozenset(f"n{index:03}" for index in range(size))
        self._names = sorted(self.cluster.peers)
        self._down: list[str] = []
        self._wrong: dict[tuple[str, str], float] = {}
        self._healed_at = 0.0
        self._next_ip = 0
        self._lists = 0
        """The number of peer lists that the managers have made."""
        self._listed: dict[str, int] = {}
        """The number of each node's latest peer list."""
        self._saved: dict[str, dict[str, int]] = {}
        self._seen: dict[str, set[Endpoint]] = {name: set() for name in self._names}
        self._seen_removed: dict[str, set[Endpoint]] = {name: set() for name in self._names}
        self._returned: str | None = None
        self._kernels = Kernels(self.cluster, seed, longest_pass_s=0.1)
        self._departed: set[str] = set()
        self._choose_clocks()

    def run_to_end(self) -> Outcome:
        random, wire = self.cluster.random, self.cluster.wire
        for name in self._names:
            self.cluster.start(name)
        if random.random() < PREJOINED:
            self.cluster.prejoin()
        for name in random.sample(self._names, STEPS):  # endpoints to withdraw
            self.cluster.publish(name, self._fresh_ip(), self._fresh_ip())
        self.cluster.run(1.0)
        wire.loss = random.choice([0.0, 0.01, 0.05, 0.2])
        wire.duplication = random.choice([0.0, 0.1])
        wire.delay = (0.0002, random.choice([0.002, 0.02, 0.05]))
        self._log(f"loss {wire.loss}, duplication {wire.duplication}, delay up to {wire.delay[1]} s")
        for _ in range(STEPS):
            self._step()
            if owners := [name for name, each in sorted(self.cluster.nodes.items()) if each.published]:
                self._publish(random.choice(owners))
            self.cluster.run(random.uniform(0.0, 0.6))
            if random.random() < 0.5:
                self._change_peers()
            self.cluster.run(random.uniform(0.0, 0.6))
        violation = self._check_recovery() or self._returned or self._wrong_wait()
        return Outcome(self.seed, violation, self.cluster.sent, self.cluster.now, tuple(self.trace))

    # Faults

    def _choose_clocks(self) -> None:
        random = self.cluster.random
        for name in self._names:
            self.cluster.clocks[name] = Clock(
                random.uniform(0, 1e6), 1 + random.uniform(-1e-3, 1e-3), random.randint(-5000, 5000)
            )

    def _step(self) -> None:
        choose: Callable[[list[str]], str] = self.cluster.random.choice
        up = sorted(self.cluster.nodes)
        faults = ["crash", "crash", "restart", "bounce", "leave", "heal", "cut", "cut one way"]
        match choose(["publish"] * 5 + faults):
            case "publish":
                self._publish(choose(up))
            case "bounce":
                node = self.cluster.nodes[choose(up)]
                self._log(f"{node.name} is killed and started")
                self._crash(node.name)
                self._start(node.name, node.published)
            case "crash" if len(up) > len(self._names) // 2:
                self._down.append(choose(up))
                self._log(f"{self._down[-1]} crashes")
                self._crash(self._down[-1])
            case "leave" if len(up) > len(self._names) // 2:
                self._leave(choose(up))
            case "restart" if self._down:
                name = self._down.pop()
                self._log(f"{name} starts again")
                self._start(name, (signed(name, self._fresh_ip()),))
            case "cut" | "cut one way" as kind:
                self._cut(one_way=kind != "cut")
            case "heal":
                self._log("partition healed")
                self._heal()

    def _publish(self, name: str) -> None:
        if name in self.cluster.peers:
            ips = [self._fresh_ip() for _ in range(self.cluster.random.choice([0, 1, 1, 2, 15]))]
            self._log(f"{name} has {len(ips)} endpoints")
            withdrawn = self.cluster.nodes[name].published[:2]
            self.cluster.publish(name, *ips)
            for endpoint, _ in withdrawn:
                self._kernels.withdraw(name, endpoint)

    def _crash(self, name: str) -> None:
        self._saved[name] = self.cluster.nodes[name].core.versions(NETWORK)
        self._seen[name] = set()
        self.cluster.crash(name)

    def _start(self, name: str, published: tuple[tuple[Endpoint, bytes], ...]) -> None:
        self._listed[name] = self._lists
        self.cluster.start(name, published=published, versions=self._saved[name])
        self.cluster.list_peers(name, self.cluster.peers)

    def _change_peers(self) -> None:
        """Take a node with some history off the network, or put one back. Some nodes hear of it late."""
        cluster, random = self.cluster, self.cluster.random
        absent = sorted(cluster.off_network & cluster.nodes.keys())
        name = random.choice(absent if absent and random.random() < 0.7 else sorted(cluster.nodes))
        for _ in range(2):
            self._publish(name)
            cluster.run(0.1)
        cluster.peers ^= {name}
        cluster.off_network ^= {name}
        self._lists += 1
        self._log(f"{name} {'joins' if name in cluster.peers else 'leaves'} the network")
        self._list_peers(name, self._lists, cluster.peers)
        self._publish(name)
        for other in self._names:
            lag_s = random.uniform(0.0, LAG_S if random.random() < 0.3 else 0.01)
            cluster.at(cluster.now + lag_s, partial(self._list_peers, other, self._lists, cluster.peers))

    def _list_peers(self, name: str, number: int, peers: frozenset[str]) -> None:
        if name in self.cluster.nodes and number > self._listed.get(name, 0):
            self._listed[name] = number
            if name not in peers:  # it has no task left that could remember an endpoint
                self._seen[name], self._seen_removed[name] = set(), set()
            self.cluster.list_peers(name, peers)
            if name not in peers:
                self._kernels.backends.pop(name, None)
                self._kernels.drains = [e for e in self._kernels.drains if e.node.name != name or e.ended_at]
            self._kernels.wake(self.cluster.nodes[name])

    def _leave(self, name: str) -> None:
        self._log(f"{name} leaves")
        node = self.cluster.nodes[name]
        self._departed.add(name)
        node.core.leave(node.clock.read(self.cluster.now))
        self.cluster.settle(node)
        self.cluster.run(0.3)
        self._crash(name)
        self._down.append(name)

    def _cut(self, *, one_way: bool) -> None:
        part = {name for name in self._names if self.cluster.random.random() < 0.4}
        both = groups(part, set(self._names) - part)
        self._log(f"{' '.join(sorted(part))} are cut off" + (", one way" if one_way else ""))
        self.cluster.wire.cut = (lambda s, t: s in part and both(s, t)) if one_way else both

    def _heal(self) -> None:
        if self.cluster.wire.cut is not None:
            self.cluster.wire.cut = None
            self._healed_at = self.cluster.now

    def _fresh_ip(self) -> str:
        self._next_ip += 1
        return f"10.0.{self._next_ip // 250}.{self._next_ip % 250 + 1}"

    # Invariants

    def _check_recovery(self) -> str | None:
        self._heal()
        self.cluster.wire.loss = min(self.cluster.wire.loss, 0.02)
        self._log("faults stop, and the managers call the crashed nodes down")
        self._kernels.down = frozenset(self._down)
        for node in self.cluster.nodes.values():
            self._kernels.wake(node)
        if not self.cluster.converges(RECOVERY_S):
            return "not all live nodes see the same members and endpoints"
        self._log("all agree")
        return self._leaks() or self._wrongly_dead() or self._drifted()

    def _wrong_wait(self) -> str | None:
        """Check that a withdrawal ends, but not while a peer that it may still await lacks it."""
        for each in self._kernels.drains:
            what = f"the withdrawal of {each.endpoint.ip} by {each.node.name}"
            if each.ended_at is None and self._kernels.is_on_network(each.node):
                return f"{what} still waits, although all nodes agree"
            # No peer can be overdue before the first wait has passed.
            if (misled := set(each.misled) - self._departed) and each.ended_at < 0.99 * RECEIPT_WAIT_S:
                return f"{what} ended at {each.ended_at:.3f} s, before {', '.join(sorted(misled))} had it"
        return None

    def _drifted(self) -> str | None:
        return None if self.cluster.converges(5.0) else "the nodes agreed and then diverged"

    def _wrongly_dead(self) -> str | None:
        for (observer, name), since in self._wrong.items():
            if observer in self.cluster.nodes and name in self.cluster.nodes:
                return f"{observer} has considered {name} dead since {since:.1f} s"
        return None

    def _leaks(self) -> str | None:
        """Return a description of any state about departed nodes or past updates that is never freed."""
        self.cluster.wire = replace(self.cluster.wire, loss=0.0)
        for _ in range(10):
            self.cluster.run(2.0)
            if (leak := self._leak()) is None:
                return None
        return leak

    def _leak(self) -> str | None:
        live = sum(len(node.published) for node in self.cluster.nodes.values())
        for node in self.cluster.nodes.values():
            sizes = node.core.sizes()
            expected = {"members": len(self.cluster.nodes) - 1, "queued": 0, "former_peers": 0}
            expected["entries"] = live if node.name in self.cluster.peers else 0
            expected |= {name: min(sizes[name], 1) for name in ("probes", "syncs")}
            if sizes != expected:
                return f"{node.name} holds {sizes}, not {expected}"
        return None

    def _check_endpoints(self, node: Node) -> None:
        """Check that no endpoint returns to a node that has seen its removal, even after a restart.

        An endpoint may return if it still exists, or was only hidden because its owner seemed dead.
        """
        current, removed = set(node.core.endpoints(NETWORK)), self._seen_removed[node.name]
        for each in sorted(current & removed, key=lambda each: each.id):
            self._returned = self._returned or f"{each.ip} of {each.node_id} returned on {node.name}"
            self._log(f"  {node.name}: {each.ip} returned")
        if missing := self._seen[node.name] - current:
            reachable = {each.node_id for each in node.core.members() if each.state < State.DEAD}
            existing = {each for other in self.cluster.nodes.values() for each, _ in other.published}
            removed.update(each for each in missing - existing if each.node_id in reachable)
        self._seen[node.name] = current

    def _on_event(self, node: Node, event: Event) -> None:
        now = self.cluster.now
        match event:
            case MemberUp(name):
                since = self._wrong.pop((node.name, name), now)
                began = max(since, self._healed_at)
                if self.cluster.wire.cut is None and now - began > REFUTED_WITHIN_S:
                    self._wrong[node.name, name] = since
            case MemberDown(name):
                if name in self.cluster.nodes:
                    self._wrong[node.name, name] = now
            case EndpointsChanged():
                self._check_endpoints(node)
                return
            case _:
                return
        self._log(f"  {node.name}: {event}")

    def _log(self, what: str) -> None:
        self.trace.append(f"{self.cluster.now:8.3f}  {what}")


def run(seed: int, size: int = 25) -> Outcome:
    return Simulation(seed, size).run_to_end()
