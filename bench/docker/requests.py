"""The section of bench/docker on failed requests. The client runs on w1, and the servers on w2 and w3."""

import time
from collections.abc import Callable
from typing import Final

from bench.availability import app as availability_app
from bench.availability.measure import measure_outage_s
from bench.availability.stage import Request, RequestLog, count_failures, note
from bench.docker.costs import Figure, Figures
from bench.docker.swarms import Swarm, wait_until

_SERVER: Final = (
    "--replicas 2 --constraint node.hostname!=w1 --env TASK={{.Task.ID}}"
    " --health-cmd 'netstat -ltn | grep -q :8000' --health-start-period 60s --health-interval 1s"
)
_CLIENT: Final = "--constraint node.hostname==w1 --env FIRST_ADDRESS=1"


class Traffic:
    def __init__(self, swarm: Swarm) -> None:
        self._log = RequestLog(swarm.shared / "log")
        self._steady_requests = 15 if swarm.smoke else 70
        for name in ("on", "log.pool"):
            (swarm.shared / name).touch()
        arguments = ("client", "web", "8000", "/mnt/on", "/mnt/log")
        swarm.create_python("client", _CLIENT, availability_app.__file__, *arguments)

    def wait_until_steady(self, replicas: int) -> None:
        """Wait for an unbroken series of answers from exactly that many tasks."""
        start_s = time.monotonic()

        def is_steady() -> bool:
            servers = [each.server for each in self._log.since(start_s)[-self._steady_requests :]]
            return len(servers) == self._steady_requests and all(servers) and len(set(servers)) == replicas

        wait_until(is_steady, f"{replicas} tasks answer all requests")

    def watch(
        self, case: str, act: Callable[[], object], *, replicas: int, replaced: int
    ) -> tuple[list[Request], list[float]]:
        """Watch from the start of `act` until `replaced` new tasks have answered and no request fails.

        Return the requests, and the time to each new task's first answer.
        """
        self.wait_until_steady(replicas)
        known, start_s = {"", *(each.server for each in self._log.since(0))}, time.monotonic()

        def first_answers_s() -> list[float]:
            new = (each for each in reversed(self._log.since(start_s)) if each.server not in known)
            return list({each.server: each.began_s + each.took_s - start_s for each in new}.values())

        note(f"--- {case}")
        act()
        wait_until(lambda: len(first_answers_s()) >= replaced, f"{replaced} new tasks have answered")
        self.wait_until_steady(replicas)
        requests = self._log.since(start_s)
        for each in requests:
            if each.error:
                note(f"the request at {each.began_s - start_s:.1f} s failed: {each.error}")
        return requests, first_answers_s()

    def measure(self, case: str, act: Callable[[], object], *, replicas: int, replaced: int) -> Figures:
        requests, first_answers_s = self.watch(case, act, replicas=replicas, replaced=replaced)
        yield Figure(f"{case}: failed", "requests", count_failures(requests))
        yield Figure(f"{case}: failures last", "s", measure_outage_s(requests))
        yield Figure(f"{case}: replaced", "tasks", len(first_answers_s))
        yield Figure(f"{case}: replacements serve after", "s", max(first_answers_s, default=0))


def measure_requests(swarm: Swarm) -> Figures:
    def set_availability(host: str, availability: str) -> None:
        swarm.cli(f"node update --availability {availability} {host}")

    def update() -> None:
        swarm.cli("service update -d --no-resolve-image --force web")

    def restart() -> None:
        swarm.stop(host)
        swarm.start(host)

    set_availability("w3", "pause")
    swarm.create_python("web", _SERVER, availability_app.__file__, "server", "8000")
    traffic = Traffic(swarm)
    traffic.wait_until_steady(2)
    set_availability("w3", "active")
    yield from traffic.measure(
        "drain of both replicas", lambda: set_availability("w2", "drain"), replicas=2, replaced=2
    )
    set_availability("w2", "active")
    yield from traffic.measure("rolling update", update, replicas=2, replaced=2)
    host, replaced = _find_host_with_one_replica(swarm), 0 if swarm.keeps_tasks else 1
    yield from traffic.measure("daemon restart under one of two", restart, replicas=2, replaced=replaced)
    swarm.recover(host)
    swarm.cli("service scale -d web=3")
    traffic.wait_until_steady(3)
    host = _find_host_with_one_replica(swarm)
    yield from traffic.measure(
        "power loss under one of three", lambda: swarm.lab.power_off(host), replicas=3, replaced=1
    )


def _find_host_with_one_replica(swarm: Swarm) -> str:
    hosts = swarm.cli("service ps --filter desired-state=running --format {{.Node}} web").split()
    for host in hosts:
        if hosts.count(host) == 1:
            return host
    raise SystemExit(f"no host has exactly one replica: they run on {', '.join(hosts)}")
