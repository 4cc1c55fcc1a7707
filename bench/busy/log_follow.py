"""The daemons' CPU time for following a service's log, and for reading the same lines afterwards."""

import shlex
import time
from statistics import median
from typing import Final

from bench.busy.scene import USUAL_TASKS, Plan, staged
from bench.idle_worker.processes import cpu_s
from bench.report import Target
from tests.faults.hitless.swarm import ExperimentError

_RATIO: Final = Target(3, of="ratio")
_REPLICAS: Final = 4
_FOLLOW_S, _BACKGROUND_S = 15, 5.0
_WRITER: Final = """
import os, time
while True:
    if os.access("/mnt/write", os.F_OK):
        print("192.0.2.1 GET /index.html 200 0.003 s, request 0123456789abcdef, Mozilla/5.0 (X11; Linux)")
    time.sleep(0.004 - time.monotonic() % 0.004)
"""


def measure_log_follow(plan: Plan) -> None:
    """Subtract from both what the daemons use in the same time without a reader."""
    background, follows, reads, lines = [], [], [], 0
    with staged(plan, "logs") as scene:
        neighbours, switch = scene.add_neighbours(plan.size(USUAL_TASKS, 2)), scene.folder / "write"
        writer = shlex.join(["/usr/bin/python3", "-ISuc", _WRITER])
        scene.create("web", f"--network net --replicas {_REPLICAS}", writer)
        daemons = [scene.daemon_pid(host) for host in ("m1", "w1")]
        scene.make_busy(neighbours)

        def cost(argv: list[str]) -> tuple[float, float, int]:
            """Run a command, and return the daemons' CPU time, its duration and its number of lines."""
            before, began = cpu_s(daemons), time.monotonic()
            output = scene.lab.run("m1", argv).stdout
            return cpu_s(daemons) - before, time.monotonic() - began, output.count("\n")

        follow = ["timeout", str(plan.size(_FOLLOW_S, 5)), *scene.command("service logs -f --tail 0 web")]
        for _ in range(plan.size(3, 1)):
            switch.touch()
            used_s, took_s, _ = cost(["sleep", str(plan.report.wait_s(_BACKGROUND_S))])
            background.append(used_s / took_s)
            follows.append(cost(follow))
            switch.unlink()
            scene.wait_until_quiet(daemons[1])
            lines = follows[-1][2]
            reads.append(cost(scene.command(f"service logs --tail {lines // _REPLICAS} web")))
            if not lines or reads[-1][2] < 0.9 * lines:
                raise ExperimentError(f"{lines} lines were followed, and {reads[-1][2]} read")
        case = "daemons' CPU to follow a log of 1,000 lines a second"
        extra = {"lines": lines} | plan.check_busy(case, neighbours.entries())
    ours, peer = (
        [1e3 * max(used_s - median(background) * took_s, 0) for used_s, took_s, _ in each]
        for each in (follows, reads)
    )
    plan.report.figure(
        case, "ms", ours, _RATIO, peer=peer, peer_name="reading it afterwards", in_turns=True, extra=extra
    )
