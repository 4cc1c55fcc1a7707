"""A seeded simulation of a gossip cluster: random faults, then recovery, then a check of the invariants."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from tests.sim.cluster import Clock, Cluster, Node, paired_epochs, signed
from tests.sim.gossip_wire import groups

from swarmnet.core.network.gossip.outbox import Event, MemberDown, MemberUp
from swarmnet.core.network.gossip.timing import Timing

TIMING: Final = Timing(dead_keep_s=4.0, tombstone_keep_s=2.0, cleanup_period_s=1.0, reconnect_period_s=2.0)
"""Short retention times, so that a run sees them expire."""
REFUTED_WITHIN_S: Final = 6.0
"""The longest time for which a live, reachable node may be considered dead."""
RECOVERY_S: Final = 60.0
STEPS: Final = 4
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
    """One run. All randomness comes from the seed, so it is reproducible. Every third seed uses pair keys."""

    def __init__(self, seed: int, size: int) -> None:
        self.seed = seed
        self.trace: list[str] = []
        self.cluster = Cluster(seed, timing=TIMING, gossip=None if seed % 3 else paired_epochs(1))
        self.cluster.on_event = self._on_event
        self.cluster.peers = frozenset(f"n{index:03}" for index in range(size))
        self._names = sorted(self.cluster.peers)
        self._down: list[str] = []
        self._wrong: dict[tuple[str, str], float] = {}
        self._healed_at = 0.0
        self._next_ip = 0
        self._choose_clocks()

    def run_to_end(self) -> Outcome:
        random, wire = self.cluster.random, self.cluster.wire
        for name in self._names:
            self.cluster.start(name)
        if random.random() < PREJOINED:
            self.cluster.prejoin()
        self.cluster.run(1.0)
        wire.loss = random.choice([0.0, 0.01, 0.05, 0.2])
        wire.duplication = random.choice([0.0, 0.1])
        wire.delay = (0.0002, random.choice([0.002, 0.02, 0.05]))
        self._log(f"loss {wire.loss}, duplication {wire.duplication}, delay up to {wire.delay[1]} s")
        for _ in range(STEPS):
            self._step()
            self.cluster.run(random.uniform(0.0, 1.2))
        return Outcome(
            self.seed, self._check_recovery(), self.cluster.sent, self.cluster.now, tuple(self.trace)
        )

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
        match choose(["publish"] * 5 + ["crash", "crash", "restart", "leave", "heal", "cut", "cut one way"]):
            case "publish":
                name = choose(up)
                ips = [self._fresh_ip() for _ in range(self.cluster.random.choice([0, 1, 1, 2, 15]))]
                self._log(f"{name} has {len(ips)} endpoints")
                self.cluster.publish(name, *ips)
            case "crash" if len(up) > len(self._names) // 2:
                self._down.append(choose(up))
                self._log(f"{self._down[-1]} crashes")
                self.cluster.crash(self._down[-1])
            case "leave" if len(up) > len(self._names) // 2:
                self._leave(choose(up))
            case "restart" if self._down:
                name = self._down.pop()
                self._log(f"{name} starts again")
                self.cluster.start(name, published=(signed(name, self._fresh_ip()),))
            case "cut" | "cut one way" as kind:
                self._cut(one_way=kind != "cut")
            case "heal":
                self._log("partition healed")
                self._heal()

    def _leave(self, name: str) -> None:
        self._log(f"{name} leaves")
        node = self.cluster.nodes[name]
        node.core.leave(node.clock.read(self.cluster.now))
        self.cluster.settle(node)
        self.cluster.run(0.3)
        self.cluster.crash(name)
        self._down.append(name)

    def _cut(self, *, one_way: bool) -> None:
        part = {name for name in self._names if self.cluster.random.random() < 0.4}
        both = groups(part, self.cluster.peers - part)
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
        self._log("faults stop")
        if not self.cluster.converges(RECOVERY_S):
            return "not all live nodes see the same members and endpoints"
        self._log("all agree")
        return self._leaks() or self._wrongly_dead() or self._drifted()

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
            expected = {"members": len(self.cluster.nodes) - 1, "queued": 0, "entries": live}
            expected |= {name: min(sizes[name], 1) for name in ("probes", "syncs")}
            if sizes != expected:
                return f"{node.name} holds {sizes}, not {expected}"
        return None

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
            case _:
                return
        self._log(f"  {node.name}: {event}")

    def _log(self, what: str) -> None:
        self.trace.append(f"{self.cluster.now:8.3f}  {what}")


def run(seed: int, size: int = 25) -> Outcome:
    return Simulation(seed, size).run_to_end()
