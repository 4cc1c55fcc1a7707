"""Stalled connections at a steady rate to one server, through the routing mesh and through egress."""

from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bench.busy.neighbours import OUTSIDE
from bench.busy.scene import USUAL_TASKS, Plan, staged

_CONNECTIONS, _RATE = 60_000, 500
_MESH_STALLS, _EGRESS_STALLS = 6, 30
_EGRESS_TASKS: Final = 5


def measure_stalls(plan: Plan) -> None:
    """Load both paths at the same time."""
    count = plan.size(_CONNECTIONS, 50)
    with staged(plan, "stalls") as scene, ThreadPoolExecutor(1 + _EGRESS_TASKS) as pool:
        neighbours, worker = scene.add_neighbours(plan.size(USUAL_TASKS, 2)), scene.lab.host("w1").address
        scene.lab.popen(OUTSIDE, [str(scene.folder / "connections"), "serve", "81"])
        scene.create("web", "--network net --publish 8080:80", "/mnt/connections serve 80")
        scene.create("caller", f"--network net --replicas {_EGRESS_TASKS}", "sleep infinity")
        callers = scene.sandboxes("caller")
        scene.wait_for_answer(worker, 8080)
        scene.make_busy(neighbours)
        extra = plan.check_busy("stalls", neighbours.entries())
        outwards = f"{scene.outside} 81 {count // len(callers)} {_RATE / len(callers)}"
        mesh = [pool.submit(scene.connect, f"{worker} 8080 {count} {_RATE} 198.18.1.1")]
        egress = [pool.submit(scene.connect, outwards, each) for each in callers]
        for path, clients, target in (("the mesh", mesh, _MESH_STALLS), ("egress", egress, _EGRESS_STALLS)):
            stalled, failed, resent, seconds = zip(*(each.result() for each in clients), strict=True)
            case = f"stalls in {count:,} connections at {_RATE} a second through {path}"
            fields = extra | {"failed": sum(failed), "resent": sum(resent), "seconds": round(max(seconds), 1)}
            plan.report.figure(case, "connections", [sum(stalled)], target, extra=fields)
