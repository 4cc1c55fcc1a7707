"""Benchmark of encrypted gossip on loopback, compared with memberlist (used by serf and consul).

    python -m bench.gossip [--quick | --smoke] [--nodes 50 100 200]
                           [--only update idle rate join kill rotation pieces sim]

Each side is one process in its own network namespace (fleet.py, memberlist/main.go). The sides
alternate, so that other load on the machine affects both. A swarmnet node is the worker's gossip transport,
with its sockets, keys and signatures. A memberlist node uses the LAN defaults, AES-256 and updates of the
same size, rebroadcast as serf does. Joins, failure detection, rotations and CPU time under load are also
compared with the release of --beside, which is compiled once under out/upgrade.

Bytes count all loopback traffic, including headers, TCP and idle probes. CPU time is that of the process. An
operation that times out counts as its timeout. A smoke run omits memberlist and that release.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Final

from bench.gossip.pieces import measure_pieces
from bench.gossip.process import OURS, PEER, Answer, Fleet, update_bytes
from bench.gossip.simulated import measure_simulated
from bench.previous_release import add_beside
from bench.report import NO_PEER, Report, Target, new_parser, parse, reporting

CASES: Final = ("update", "idle", "rate", "join", "kill", "rotation", "pieces", "sim")
PER_NODES: Final = {"update", "idle", "rate"}
UPDATE_TARGET_MS: Final = {50: 35, 100: 50, 200: 80}
UPDATE_WINDOW_S: Final = 1.5
RATE_PER_S: Final = 50.0
RATE_GRACE_S: Final = 5.0
MANY_NODES: Final = 200
SETTLE_S: Final = 4.0
START_ATTEMPTS: Final = 2
SETTLE_CHECKS: Final = 10
ROTATION_FLEETS: Final = 8
SETTLED_DATAGRAMS_S: Final = 4.0
"""The per-node datagram rate below which a fleet is settled. An idle node sends two per second."""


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
    timeout_s: float
    quick: bool
    join_nodes: int = 100
    rotations: int = 5
    beside: str = ""


FULL: Final = Plan((50, 100, 200), frozenset(CASES), 15, 5, 6.0, 15.0, 20, 3, 5, 2, 30.0, quick=False)
QUICK: Final = Plan((50,), frozenset(CASES), 5, 3, 3.0, 4.0, 3, 1, 2, 1, 15.0, quick=True, rotations=2)
SMOKE: Final = Plan(
    (4,), frozenset(CASES), 1, 0, 0.1, 0.1, 1, 0, 1, 0, 60.0, quick=True, join_nodes=4, rotations=1
)


def report_figure(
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
def settled(report: Report, side: str, nodes: int, timeout_s: float) -> Iterator[Fleet | None]:
    """Yield a fleet whose nodes have converged and are idle, or None if they never do."""
    with Fleet(side) as fleet:
        for _ in range(START_ATTEMPTS):
            if "s" in fleet.do("start", nodes=nodes, timeout_s=timeout_s) and (
                report.smoke or _is_settled(fleet, nodes)
            ):
                yield fleet
                return
            fleet.do("stop")
        problem = f"{nodes} nodes of {side} did not settle in {START_ATTEMPTS} attempts"
        if side == OURS:
            report.fail(problem)
        else:
            print(problem, file=sys.stderr)
        yield None


def _is_settled(fleet: Fleet, nodes: int) -> bool:
    fleet.do("idle", seconds=SETTLE_S)
    rates = (fleet.do("idle", seconds=1.0)["packets"] / nodes for _ in range(SETTLE_CHECKS))
    return any(datagrams_s <= SETTLED_DATAGRAMS_S for datagrams_s in rates)


# -- updates and idle traffic ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Results:
    """A fleet's results at one size. A list is empty if its case was skipped or the fleet never settled."""

    idle: list[Answer] = field(default_factory=list)
    updates: list[Answer] = field(default_factory=list)
    rate: list[Answer] = field(default_factory=list)

    def values(self, of: str, key: str, factor: float = 1.0) -> list[float]:
        return [factor * each[key] for each in getattr(self, of)]


def measure_nodes(report: Report, nodes: int, plan: Plan) -> None:
    ours, peer = (run_cases(report, side, nodes, plan) for side in (OURS, PEER))
    if ours.updates:
        report_updates(report, nodes, ours, peer)
    if ours.idle:
        report_idle(report, nodes, plan, ours, peer)
    if ours.rate:
        report_rate(report, nodes, plan, ours, peer)


def run_cases(report: Report, side: str, nodes: int, plan: Plan) -> Results:
    results, size = Results(), update_bytes()
    if side == PEER and report.smoke:
        return results
    window_s, grace_s = report.wait_s(UPDATE_WINDOW_S), report.wait_s(RATE_GRACE_S)
    with settled(report, side, nodes, plan.timeout_s) as fleet:
        if fleet is None:
            return results
        if "idle" in plan.cases:
            results.idle.append(fleet.do("idle", seconds=plan.idle_s))
        if "update" in plan.cases:
            for _ in range(plan.warm_ups):
                fleet.do("update", seconds=window_s, size=size)
            for _ in range(plan.updates):
                results.updates.append({"s": window_s} | fleet.do("update", seconds=window_s, size=size))
        if "rate" in plan.cases:
            results.rate.append(
                fleet.do("rate", per_s=RATE_PER_S, seconds=plan.rate_s, grace_s=grace_s, size=size)
            )
    return results


def report_updates(report: Report, nodes: int, ours: Results, peer: Results) -> None:
    case = f"one update at all of {nodes} nodes"
    taken = [each.values("updates", "s", 1000) for each in (ours, peer)]
    report_figure(report, case, "ms", taken[0], UPDATE_TARGET_MS.get(nodes), taken[1])
    window = f"{case}, all of {UPDATE_WINDOW_S} s around it"
    for unit, key, factor, max_ratio in (("bytes", "bytes", 1, 1.1), ("ms of CPU", "cpu_s", 1000, 1.0)):
        values = [each.values("updates", key, factor) for each in (ours, peer)]
        report_figure(report, window, unit, values[0], Target(max_ratio, of="ratio"), values[1])


def report_idle(report: Report, nodes: int, plan: Plan, ours: Results, peer: Results) -> None:
    for unit, key, factor, target in (
        ("bytes/s", "bytes", 1, Target(1.0, of="ratio")),
        ("datagrams/s", "packets", 1, None),
        ("us of CPU/s", "cpu_s", 1e6, None),
    ):
        values = [each.values("idle", key, factor / plan.idle_s / nodes) for each in (ours, peer)]
        report_figure(report, f"idle, a node of {nodes}", unit, values[0], target, values[1])


def report_rate(report: Report, nodes: int, plan: Plan, ours: Results, peer: Results) -> None:
    case = f"{RATE_PER_S:.0f} updates a second for {plan.rate_s:.0f} s at {nodes} nodes"
    arrived = [[100 * each["everywhere"] / each["offered"] for each in side.rate] for side in (ours, peer)]
    report_figure(
        report, f"{case}: arrived at every node", "%", arrived[0], Target(100.0, at_least=True), arrived[1]
    )
    for unit, key, target in (("s of CPU", "cpu_s", None), ("bytes", "bytes", Target(1.5, of="ratio"))):
        report_figure(report, case, unit, ours.values("rate", key), target, peer.values("rate", key))
    if plan.beside:
        released = run_cases(report, plan.beside, nodes, replace(plan, cases=plan.cases - {"idle"}))
        report_beside(
            report, plan, f"{case}: CPU", ours.values("rate", "cpu_s"), released.values("rate", "cpu_s")
        )


# -- membership --------------------------------------------------------------------------------------------


def measure_joins(report: Report, plan: Plan) -> None:
    ours, peer = (
        joins(side, plan.join_nodes, times, plan)
        for side, times in ((OURS, plan.joins), (PEER, plan.peer_joins))
    )
    case = f"{plan.join_nodes} nodes join at once"
    report_figure(report, case, "s", _durations(ours, plan), None, _durations(peer, plan))
    if plan.beside:
        released = joins(plan.beside, plan.join_nodes, plan.joins, plan)
        report_beside(report, plan, case, _durations(ours, plan), _durations(released, plan))
    if plan.quick:
        return
    ours, peer = (joins(side, MANY_NODES, 1, plan) for side in (OURS, PEER))
    case = f"{MANY_NODES} nodes join at once"
    converged = Target(0.99 * plan.timeout_s, of="max")
    report_figure(
        report,
        f"{case}, if ever within {plan.timeout_s:.0f} s",
        "s",
        _durations(ours, plan),
        converged,
        _durations(peer, plan),
    )
    deaths = [[each["false_deaths"] for each in side] for side in (ours, peer)]
    report_figure(
        report, f"{case}: false deaths", "members held dead", deaths[0], Target(0, of="max"), deaths[1]
    )


def joins(side: str, nodes: int, times: int, plan: Plan) -> list[Answer]:
    if not times:
        return []
    results = []
    with Fleet(side) as fleet:
        for _ in range(times):
            results.append(fleet.do("start", nodes=nodes, at_once=True, timeout_s=plan.timeout_s))
            fleet.do("stop")
    return results


def measure_kills(report: Report, plan: Plan) -> None:
    ours, peer = (
        kills(report, side, times, plan) for side, times in ((OURS, plan.kills), (PEER, plan.peer_kills))
    )
    case = f"a node killed, known to all of {plan.join_nodes}"
    report_figure(report, case, "s", ours, Target(3.0, of="max"), peer)
    if ours and plan.beside:
        report_beside(report, plan, case, ours, kills(report, plan.beside, plan.kills, plan))


def report_beside(report: Report, plan: Plan, case: str, ours: list[float], released: list[float]) -> None:
    case = f"{case}, beside release {plan.beside}"
    report.figure(case, "s", ours, peer=released, peer_name=plan.beside)


def kills(report: Report, side: str, times: int, plan: Plan) -> list[float]:
    if not times:
        return []
    with settled(report, side, plan.join_nodes, plan.timeout_s) as fleet:
        if fleet is None:
            return []
        return _durations([fleet.do("kill", timeout_s=plan.timeout_s) for _ in range(times)], plan)


def _durations(results: list[Answer], plan: Plan) -> list[float]:
    return [each.get("s", plan.timeout_s) for each in results]


# -- keys --------------------------------------------------------------------------------------------------


def rotations(report: Report, side: str, plan: Plan) -> list[Answer]:
    with settled(report, side, plan.join_nodes, plan.timeout_s) as fleet:
        return [fleet.do("rotate", timeout_s=plan.timeout_s) for _ in range(plan.rotations)] if fleet else []


def measure_rotations(report: Report, plan: Plan) -> None:
    """Measure the nodes' part of a key rotation. bench/keys measures the managers' part."""
    results: list[Answer] = []
    released: list[Answer] = []
    # A rotation takes ten times longer when it saturates the nodes' shared core, so the median needs many.
    for _ in range(1 if plan.quick else ROTATION_FLEETS):
        results += rotations(report, OURS, plan)
        if plan.beside and not plan.quick:
            released += rotations(report, plan.beside, plan)
    case = f"both scopes' keys rotated under updates, confirmed by all of {plan.join_nodes} nodes"
    report_figure(report, case, "s", _durations(results, plan))
    if results and released:
        report_beside(report, plan, case, _durations(results, plan), _durations(released, plan))
    report_figure(
        report, f"{case}: messages lost", "messages", [each["lost"] for each in results], Target(0, of="max")
    )


def measure(report: Report, plan: Plan) -> None:
    if plan.cases & PER_NODES:
        for nodes in plan.nodes:
            measure_nodes(report, nodes, plan)
    for case, measure_case in (
        ("join", measure_joins),
        ("kill", measure_kills),
        ("rotation", measure_rotations),
    ):
        if case in plan.cases:
            measure_case(report, plan)
    if "pieces" in plan.cases:
        measure_pieces(report, quick=plan.quick)
    if "sim" in plan.cases:
        measure_simulated(report, quick=plan.quick)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="run only 50 nodes and a few rounds")
    parser.add_argument("--nodes", type=int, nargs="+")
    parser.add_argument("--only", choices=CASES, nargs="+")
    add_beside(parser)
    options = parse(parser, beside="")
    plan = SMOKE if options.smoke else QUICK if options.quick else FULL
    plan = replace(
        plan,
        nodes=tuple(options.nodes or plan.nodes),
        cases=frozenset(options.only or plan.cases),
        beside=options.beside,
    )
    with reporting("gossip", smoke=options.smoke) as report:
        measure(report, plan)


if __name__ == "__main__":
    main()
