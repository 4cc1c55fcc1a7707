"""Gossip of real, encrypted worker nodes on loopback, and memberlist (what serf and consul speak) beside it.

    python -m bench.gossip [--quick | --smoke] [--nodes 50 100 200]
                           [--only update idle rate join kill rotation pieces sim]

Each side is one process in a network namespace of its own (gossip_fleet.py, memberlist/main.go); they take
turns, so that what else the machine does meets both. A node of ours is the shell that a worker runs, with
its sockets, keys and signatures; one of memberlist has its LAN defaults, AES-256 and updates of the same
size, passed on as serf does it. Bytes are all that goes over that loopback: headers, TCP and idle talk
included; CPU is the process's. What did not happen in time counts as the patience it was given. Each figure
is one JSON line. A smoke run leaves memberlist out, which needs a Go toolchain.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Final

from bench.gossip_pieces import measure_pieces
from bench.gossip_process import OURS, PEER, Answer, Fleet, update_bytes
from bench.gossip_simulated import measure_simulated
from bench.report import NO_PEER, Report, Target, new_parser, reporting

CASES: Final = ("update", "idle", "rate", "join", "kill", "rotation", "pieces", "sim")
PER_NODES: Final = {"update", "idle", "rate"}
UPDATE_TARGET_MS: Final = {50: 35, 100: 50, 200: 80}
UPDATE_WINDOW_S: Final = 1.5
RATE_PER_S: Final = 50.0
RATE_GRACE_S: Final = 5.0
MANY_NODES: Final = 200
SETTLE_S: Final = 4.0
STARTS: Final = 2
LOOKS: Final = 10
CALM_DATAGRAMS_S: Final = 4.0
"""A node of either kind sends two a second when nothing happens."""


@dataclass(frozen=True, slots=True)
class Plan:
    nodes: tuple[int, ...]
    cases: frozenset[str]
    updates: int
    warm_ups: int
    idle_s: float
    rate_s: float
    joins: int
    peer_joins: int
    kills: int
    peer_kills: int
    patience_s: float
    quick: bool
    join_nodes: int = 100
    rotations: int = 5


FULL: Final = Plan((50, 100, 200), frozenset(CASES), 15, 5, 6.0, 15.0, 20, 3, 5, 2, 30.0, quick=False)
QUICK: Final = Plan((50,), frozenset(CASES), 5, 3, 3.0, 4.0, 3, 1, 2, 1, 15.0, quick=True, rotations=2)
SMOKE: Final = Plan(
    (4,), frozenset(CASES), 1, 0, 0.1, 0.1, 1, 0, 1, 0, 60.0, quick=True, join_nodes=4, rotations=1
)


def say(
    report: Report,
    case: str,
    unit: str,
    values: list[float],
    target: Target | float | None = None,
    peer: list[float] | None = None,
) -> None:
    """Report a figure. Without the peer's values there is no ratio, so a target for the ratio is dropped."""
    if not values:
        return  # `settled` has recorded the failure
    if not peer and isinstance(target, Target) and target.of == "ratio":
        target = None
    report.figure(case, unit, values, target, peer=peer or NO_PEER, peer_name=PEER)


@contextmanager
def settled(report: Report, side: str, nodes: int, patience_s: float) -> Iterator[Fleet | None]:
    """A fleet of that many nodes that know each other and have come to rest; None if they never do."""
    with Fleet(side) as fleet:
        for _ in range(STARTS):
            if "s" in fleet.do("start", nodes=nodes, patience_s=patience_s) and (
                report.smoke or _at_rest(fleet, nodes)
            ):
                yield fleet
                return
            fleet.do("stop")
        problem = f"{nodes} nodes of {side} did not settle in {STARTS} attempts"
        if side == OURS:
            report.fail(problem)
        else:
            print(problem, file=sys.stderr)
        yield None


def _at_rest(fleet: Fleet, nodes: int) -> bool:
    fleet.do("idle", seconds=SETTLE_S)
    looks = (fleet.do("idle", seconds=1.0)["packets"] / nodes for _ in range(LOOKS))
    return any(datagrams_s <= CALM_DATAGRAMS_S for datagrams_s in looks)


# -- updates, and none -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Told:
    """What a fleet has to tell at one size; all of it empty if it was not asked, or never came to rest."""

    idle: list[Answer] = field(default_factory=list)
    updates: list[Answer] = field(default_factory=list)
    rate: list[Answer] = field(default_factory=list)

    def values(self, of: str, key: str, factor: float = 1.0) -> list[float]:
        return [factor * each[key] for each in getattr(self, of)]


def measure_nodes(report: Report, nodes: int, plan: Plan) -> None:
    ours, peer = (ask(report, side, nodes, plan) for side in (OURS, PEER))
    if ours.updates:
        tell_updates(report, nodes, ours, peer)
    if ours.idle:
        tell_idle(report, nodes, plan, ours, peer)
    if ours.rate:
        tell_rate(report, nodes, plan, ours, peer)


def ask(report: Report, side: str, nodes: int, plan: Plan) -> Told:
    told, size = Told(), update_bytes()
    if side == PEER and report.smoke:
        return told
    window_s, grace_s = report.wait_s(UPDATE_WINDOW_S), report.wait_s(RATE_GRACE_S)
    with settled(report, side, nodes, plan.patience_s) as fleet:
        if fleet is None:
            return told
        if "idle" in plan.cases:
            told.idle.append(fleet.do("idle", seconds=plan.idle_s))
        if "update" in plan.cases:
            for _ in range(plan.warm_ups):
                fleet.do("update", seconds=window_s, size=size)
            for _ in range(plan.updates):
                told.updates.append({"s": window_s} | fleet.do("update", seconds=window_s, size=size))
        if "rate" in plan.cases:
            told.rate.append(
                fleet.do("rate", per_s=RATE_PER_S, seconds=plan.rate_s, grace_s=grace_s, size=size)
            )
    return told


def tell_updates(report: Report, nodes: int, ours: Told, peer: Told) -> None:
    case = f"one update at all of {nodes} nodes"
    taken = [each.values("updates", "s", 1000) for each in (ours, peer)]
    say(report, case, "ms", taken[0], UPDATE_TARGET_MS.get(nodes), taken[1])
    window = f"{case}, all of {UPDATE_WINDOW_S} s around it"
    for unit, key, factor, most in (("bytes", "bytes", 1, 1.1), ("ms of CPU", "cpu_s", 1000, 1.0)):
        values = [each.values("updates", key, factor) for each in (ours, peer)]
        say(report, window, unit, values[0], Target(most, of="ratio"), values[1])


def tell_idle(report: Report, nodes: int, plan: Plan, ours: Told, peer: Told) -> None:
    for unit, key, factor, target in (
        ("bytes/s", "bytes", 1, Target(1.0, of="ratio")),
        ("datagrams/s", "packets", 1, None),
        ("us of CPU/s", "cpu_s", 1e6, None),
    ):
        values = [each.values("idle", key, factor / plan.idle_s / nodes) for each in (ours, peer)]
        say(report, f"idle, a node of {nodes}", unit, values[0], target, values[1])


def tell_rate(report: Report, nodes: int, plan: Plan, ours: Told, peer: Told) -> None:
    case = f"{RATE_PER_S:.0f} updates a second for {plan.rate_s:.0f} s at {nodes} nodes"
    arrived = [[100 * each["everywhere"] / each["offered"] for each in side.rate] for side in (ours, peer)]
    say(report, f"{case}: arrived at every node", "%", arrived[0], Target(100.0, at_least=True), arrived[1])
    for unit, key, most in (("s of CPU", "cpu_s", 1.0), ("bytes", "bytes", 1.5)):
        say(report, case, unit, ours.values("rate", key), Target(most, of="ratio"), peer.values("rate", key))


# -- who is there ------------------------------------------------------------------------------------------


def measure_joins(report: Report, plan: Plan) -> None:
    ours, peer = (
        joins(side, plan.join_nodes, times, plan)
        for side, times in ((OURS, plan.joins), (PEER, plan.peer_joins))
    )
    case = f"{plan.join_nodes} nodes join at once"
    say(report, case, "s", _taken(ours, plan), Target(3.0, of="max"), _taken(peer, plan))
    if plan.quick:
        return
    ours, peer = (joins(side, MANY_NODES, 1, plan) for side in (OURS, PEER))
    case = f"{MANY_NODES} nodes join at once"
    converged = Target(0.99 * plan.patience_s, of="max")
    say(
        report,
        f"{case}, if ever within {plan.patience_s:.0f} s",
        "s",
        _taken(ours, plan),
        converged,
        _taken(peer, plan),
    )
    deaths = [[each["false_deaths"] for each in side] for side in (ours, peer)]
    say(report, f"{case}: false deaths", "members held dead", deaths[0], Target(0, of="max"), deaths[1])


def joins(side: str, nodes: int, times: int, plan: Plan) -> list[Answer]:
    if not times:
        return []
    told = []
    with Fleet(side) as fleet:
        for _ in range(times):
            told.append(fleet.do("start", nodes=nodes, at_once=True, patience_s=plan.patience_s))
            fleet.do("stop")
    return told


def measure_kills(report: Report, plan: Plan) -> None:
    ours, peer = (
        kills(report, side, times, plan) for side, times in ((OURS, plan.kills), (PEER, plan.peer_kills))
    )
    say(report, f"a node killed, known to all of {plan.join_nodes}", "s", ours, Target(3.0, of="max"), peer)


def kills(report: Report, side: str, times: int, plan: Plan) -> list[float]:
    if not times:
        return []
    with settled(report, side, plan.join_nodes, plan.patience_s) as fleet:
        if fleet is None:
            return []
        return _taken([fleet.do("kill", patience_s=plan.patience_s) for _ in range(times)], plan)


def _taken(told: list[Answer], plan: Plan) -> list[float]:
    return [each.get("s", plan.patience_s) for each in told]


# -- keys --------------------------------------------------------------------------------------------------


def measure_rotations(report: Report, plan: Plan) -> None:
    """Of the nodes' part: how long managers take to tell each worker, by its stream, is in bench/keys.py."""
    with settled(report, OURS, plan.join_nodes, plan.patience_s) as fleet:
        if fleet is None:
            return
        told = [fleet.do("rotate", patience_s=plan.patience_s) for _ in range(plan.rotations)]
    case = f"both scopes' keys rotated under updates, confirmed by all of {plan.join_nodes} nodes"
    say(report, case, "s", _taken(told, plan), Target(0.5, of="max"))
    say(report, f"{case}: messages lost", "messages", [each["lost"] for each in told], Target(0, of="max"))


def measure(report: Report, plan: Plan) -> None:
    if plan.cases & PER_NODES:
        for nodes in plan.nodes:
            measure_nodes(report, nodes, plan)
    for case, does in (("join", measure_joins), ("kill", measure_kills), ("rotation", measure_rotations)):
        if case in plan.cases:
            does(report, plan)
    if "pieces" in plan.cases:
        measure_pieces(report, quick=plan.quick)
    if "sim" in plan.cases:
        measure_simulated(report, quick=plan.quick)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="50 nodes and few rounds: to iterate")
    parser.add_argument("--nodes", type=int, nargs="+")
    parser.add_argument("--only", choices=CASES, nargs="+")
    chosen = parser.parse_args()
    plan = SMOKE if chosen.smoke else QUICK if chosen.quick else FULL
    plan = replace(plan, nodes=tuple(chosen.nodes or plan.nodes), cases=frozenset(chosen.only or plan.cases))
    with reporting("gossip", smoke=chosen.smoke) as report:
        measure(report, plan)


if __name__ == "__main__":
    main()
