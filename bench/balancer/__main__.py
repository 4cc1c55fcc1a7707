"""Benchmark of the load balancer: a worker's CPU time for one endpoint change, and failed connections.

    python -m bench.balancer [--case services|tasks|drain]... [--beside RELEASE] [--running 100]

    services   a worker with 20 tasks, on a network with 1,000 services and with one
    tasks      a worker with 100 tasks, on a network with 100 services, beside a previous release
    drain      connections that fail during scale-downs, an update and a node's drain, beside that release

Each measurement runs run.py in a new lab on the host kernel. A smoke run has no previous release.
"""

from pathlib import Path
from typing import Final

from bench.cluster.measure import CURRENT, run_in_lab
from bench.previous_release import add_beside, install_release
from bench.report import NO_PEER, Report, Target, new_parser, parse, reporting

_CASES: Final = ("services", "tasks", "drain")
_CHANGE: Final = "worker CPU for one endpoint change"


def measure(release: Path, *arguments: object) -> dict[str, list[float]]:
    lab = "--managers", "1", "--workers", "3", "--kernel", "host"
    return run_in_lab(release, lab, "bench.balancer.run", [str(each) for each in arguments])


def smoke(report: Report) -> None:
    for case, values in measure(CURRENT, "smoke").items():
        report.figure(case, "ms" if case in ("one", "many") else "connections", values)


def compare(report: Report, case: str, beside: str, running: int) -> None:
    if case == "services":
        cost = measure(CURRENT, "change", 20, 1000, running)
        name = f"{_CHANGE}, 1,000 services ({running} of them with two tasks)"
        report.figure(name, "ms", cost["many"], Target(2, "ratio"), peer=cost["one"], peer_name="one service")
        return
    arguments = ("change", 100, 100, running) if case == "tasks" else ("drain", 60, 100)
    ours = measure(CURRENT, *arguments)
    theirs = measure(install_release(beside), *arguments) if beside else {}
    if case == "tasks":
        peer = theirs.get("many", NO_PEER)
        report.figure(f"{_CHANGE}, 100 local tasks", "ms", ours["many"], peer=peer, peer_name=beside)
        return
    for name, values in ours.items():
        report.figure(name, "connections", values, 0, peer=theirs.get(name, NO_PEER), peer_name=beside)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--case", choices=_CASES, action="append")
    add_beside(parser)
    parser.add_argument("--running", type=int, default=100, help="the number of services that have two tasks")
    arguments = parse(parser)
    with reporting("balancer", smoke=arguments.smoke) as report:
        if arguments.smoke:
            smoke(report)
        else:
            for case in arguments.case or _CASES:
                compare(report, case, arguments.beside, arguments.running)


if __name__ == "__main__":
    main()
