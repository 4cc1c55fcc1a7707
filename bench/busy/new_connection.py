"""The cost of a new connection on each path, in turns with another release."""

import os
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.busy.neighbours import OUTSIDE
from bench.busy.scene import Outcome, Plan, Scene, staged
from tests.faults.hitless.swarm import ExperimentError

_ROUNDS, _CONNECTIONS = 21, 500
"""Few enough connections in all that no source port runs short."""
_PINNED: Final = ("taskset", "-c", str(max(os.sched_getaffinity(0))))
"""With both ends on one CPU, a connection's duration is the CPU time of both and of the path between them."""


def _prepare_paths(scene: Scene, count: int) -> dict[str, Callable[[], Outcome]]:
    scene.lab.popen(OUTSIDE, [*_PINNED, str(scene.folder / "connections"), "serve", "80"])
    scene.create("web", "--network net --publish 8080:80", f"{' '.join(_PINNED)} /mnt/connections serve 80")
    scene.create("caller", "--network net", "sleep infinity")
    virtual_ip = scene.swarmnet("exec caller.1 getent ahostsv4 web").split()[0]
    (caller,), paths = scene.sandboxes("caller"), {}
    for path, address, port, sandbox in (
        ("to a virtual IP", virtual_ip, 80, caller),
        ("through the mesh", scene.lab.host("w1").address, 8080, ""),
        ("through egress", scene.outside, 80, caller),
    ):
        scene.wait_for_answer(address, port, sandbox)
        paths[path] = partial(scene.connect, f"{address} {port} {count} 0", sandbox, _PINNED)
    return paths


def measure_new_connection(plan: Plan, peer: Path | None, peer_name: str) -> None:
    count = plan.size(_CONNECTIONS, 10)
    plans = {"ours": plan} | ({"peer": replace(plan, programs=peer)} if peer else {})
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    with ExitStack() as labs:
        paths = {
            name: _prepare_paths(labs.enter_context(staged(each, f"connection-{name}")), count)
            for name, each in plans.items()
        }
        for _ in range(plan.size(_ROUNDS, 1)):
            for path in paths["ours"]:
                for name in plans:
                    if (outcome := paths[name][path]()).failed:
                        raise ExperimentError(f"{outcome.failed} connections {path} failed ({name})")
                    times[name, path].append(1e6 * outcome.seconds / count)
    for path in paths["ours"]:
        ours, theirs = times["ours", path], times["peer", path]
        plan.report.figure(
            f"a new connection {path}", "us", ours, peer=theirs, peer_name=peer_name, in_turns=True
        )
