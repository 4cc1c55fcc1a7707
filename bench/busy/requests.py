"""Failed requests during a rolling update on another host, for a client beside busy tasks."""

import time
from typing import Final

from bench.availability import app as availability_app
from bench.availability.stage import LISTENS, RequestLog, count_failures
from bench.busy.scene import Plan, script, staged
from tests.faults.hitless.swarm import eventually

_TASKS: Final = 60
_AFTERMATH_S: Final = 5.0


def measure_requests(plan: Plan) -> None:
    tasks, app = plan.size(_TASKS, 2), script(availability_app)
    with staged(plan, "requests", workers=2) as scene:
        options = f"--network net --replicas {plan.size(6, 2)} --update-monitor 1s --env TASK=web"
        options += f' --health-start-period 60s --health-start-interval 1s --health-cmd "{LISTENS}"'
        scene.create("web", options, f"{app} server 8000", host="w2")
        neighbours = scene.add_neighbours(tasks, looks_up=True)
        log, _ = RequestLog(scene.folder / "requests"), RequestLog(scene.folder / "requests.pool")
        (scene.folder / "on").touch()
        scene.create("client", "--network net", f"{app} client web 8000 /mnt/on /mnt/requests")
        eventually(lambda: any(each.server for each in log.since(0)), "the client gets an answer")
        scene.make_busy(neighbours)
        start_s = time.monotonic()
        for _ in range(plan.size(2, 1)):
            scene.swarmnet("service update -q --force web")
        end_s = time.monotonic() + plan.report.wait_s(_AFTERMATH_S)
        eventually(lambda: log.since(end_s), "all requests have ended")
        requests, case = log.since(start_s), f"rolling update beside {tasks} busy tasks, failed"
        extra = {"requests": len(requests)} | plan.check_busy(case, neighbours.entries())
    plan.report.figure(case, "requests", [count_failures(requests)], 0, extra=extra)
