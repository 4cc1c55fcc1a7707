"""The section of bench/docker on how long a drain and a rolling update take."""

import sys
import time
from typing import Final

from bench.availability import app as availability_app
from bench.availability.stage import count_failures
from bench.docker.costs import Figure, Figures
from bench.docker.requests import Traffic
from bench.docker.swarms import SLEEP, DockerSwarm, Swarm, wait_until

_DRAIN_TO_DOCKER: Final = 0.5
_UPDATE_TO_PREVIOUS: Final = 0.7
_POLL_S: Final = 0.1
_SERVER: Final = (
    "--replicas 2 --endpoint-mode vip --constraint node.hostname!=w1 --env TASK={{.Task.ID}}"
    " --env STARTUP_S=0 --health-cmd 'netstat -ltn | grep -q :8000'"
    " --health-start-period 60s --health-start-interval 300ms"
)


def measure_pace(swarm: Swarm) -> Figures:
    yield from _measure_drain(swarm)
    if not isinstance(swarm, DockerSwarm):  # the comparison with Docker does not cover virtual IPs
        yield from _measure_update(swarm)


def _measure_drain(swarm: Swarm) -> Figures:
    """Time the drain of w2, from the command until its replicas have ended there and run on w1."""
    half = 1 if swarm.smoke else 10

    def counts() -> list[int]:
        return [len(swarm.hosts[name].pids_of(SLEEP[0])) for name in ("w1", "w2")]

    swarm.create("idle", f"--replicas {2 * half} --network net --constraint node.hostname!=w3")
    wait_until(lambda: sum(counts()) == 2 * half, f"{2 * half} tasks run")
    swarm.settle()
    if counts() != [half, half]:
        sys.exit(f"the replicas are not spread evenly: w1 and w2 run {counts()}")
    start_s = time.monotonic()
    swarm.cli("node update --availability drain w2")
    wait_until(lambda: counts() == [2 * half, 0], "all tasks run on w1", _POLL_S)
    case, took_s = f"drain of {half} of {2 * half} replicas", time.monotonic() - start_s
    yield Figure(case, "s", took_s, no_worse_than="docker", ratio=_DRAIN_TO_DOCKER)
    swarm.cli("service rm idle")
    swarm.cli("node update --availability active w2")
    swarm.wait_for_sleepers(0)


def _measure_update(swarm: Swarm) -> Figures:
    """Time an update under a client on w1, from the command until both new replicas have answered."""

    def update() -> None:
        swarm.cli("service update -d --no-resolve-image --force web")

    case = "update of 2 replicas"
    swarm.create_python("web", _SERVER, availability_app.__file__, "server", "8000")
    requests, first_answers_s = Traffic(swarm).watch(case, update, replicas=2, replaced=2)
    yield Figure(case, "s", max(first_answers_s), no_worse_than="previous", ratio=_UPDATE_TO_PREVIOUS)
    yield Figure(f"{case}: failed", "requests", count_failures(requests), at_most=0)
