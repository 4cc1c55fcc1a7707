"""The section of bench/docker on one worker with many small services, each on its own network."""

import json
import time
from itertools import pairwise
from statistics import median
from typing import Final

from bench.docker import lookups as docker_lookups
from bench.docker.costs import Figure, Figures, watch_idle
from bench.docker.swarms import IMAGE, SLEEP, Swarm, wait_until

_NAMES: Final = {"lookups": "a service's name", "db.example.test": "an outside name"}
_MAX_CHANGE_GROWTH: Final = 2.5
_MAX_WAIT_GROWTH: Final = 2.0


def measure_dense_host(swarm: Swarm) -> Figures:
    replicas, few, many = (1, 1, 2) if swarm.smoke else (5, 4, 50)
    # Otherwise a worker that is slow under this load could be marked down, and lose its tasks.
    swarm.cli("swarm update --dispatcher-heartbeat 60s")
    alone = _measure_dns_waits(swarm)
    changes = []
    for services in (range(few), range(few, many)):
        tasks = replicas * services.stop
        with swarm.changing() as cost:
            service = _deploy(swarm, services, replicas)
            swarm.wait_for_sleepers(tasks)
        each_ms = 1000 * cost.worker / (replicas * len(services))
        yield Figure(f"{tasks} tasks: deploy, for each task", "CPU ms", each_ms)
        yield Figure(f"{tasks} tasks: idle CPU", "ms/s", watch_idle(swarm)[1])
        yield Figure(f"{tasks} tasks: memory", "MiB PSS", swarm.worker.footprint().pss_mib)
        changes.append(_measure_one_more_ms(swarm, service, replicas, tasks))
        yield Figure(f"{tasks} tasks: start and stop one more", "CPU ms", changes[-1])
    case = f"start and stop one more task, among {tasks} / among {replicas * few}"
    yield Figure(case, "ratio", changes[1] / changes[0], _MAX_CHANGE_GROWTH)
    yield from _measure_listings(swarm, service, tasks)
    for name, wait_s in _measure_dns_waits(swarm).items():
        case = f"restart: longest wait for {_NAMES[name]}"
        yield Figure(f"{case}, alone", "s", alone[name])
        yield Figure(f"{case}, among {tasks} tasks", "s", wait_s)
        yield Figure(f"{case}, among {tasks} tasks / alone", "ratio", wait_s / alone[name], _MAX_WAIT_GROWTH)
    yield from _measure_restart(swarm, tasks)


def _deploy(swarm: Swarm, numbers: range, replicas: int) -> str:
    """Deploy a stack with a service and a network for each number. Return the name of one service."""
    common = {
        "image": IMAGE,
        "command": SLEEP,
        "stop_signal": "SIGKILL",
        "deploy": {"replicas": replicas, "endpoint_mode": "dnsrr"},
    }
    services = {f"s{each}": common | {"networks": [f"n{each}"]} for each in numbers}
    networks = {f"n{each}": {} for each in numbers}
    file, stack = swarm.lab.folder / "stack.yml", f"stack{numbers.stop}"
    file.write_text(json.dumps({"version": "3.8", "networks": networks, "services": services}))
    swarm.cli(f"stack deploy {swarm.deploy_options} --resolve-image never -c", str(file), stack)
    return f"{stack}_s{numbers[-1]}"


def _measure_one_more_ms(swarm: Swarm, service: str, replicas: int, tasks: int) -> float:
    """Return the median cost, which leaves out the periodic work that the idle figure already has."""
    costs = []
    for _ in range(1 if swarm.smoke else 9):
        with swarm.measuring() as cost:
            for more in (1, 0):
                swarm.cli(f"service scale -d {service}={replicas + more}")
                swarm.wait_for_sleepers(tasks + more)
                swarm.observe(0.5)
        costs.append(cost.worker)
    return 1000 * median(costs)


def _measure_listings(swarm: Swarm, service: str, tasks: int) -> Figures:
    times = 1 if swarm.smoke else 5
    for command, argument in (("service ls", ""), ("service ps", service)):
        with swarm.measuring() as cost:
            for _ in range(times):
                swarm.cli(f"{command} {argument}")
        yield Figure(f"{tasks} tasks: {command}", "ms", 1000 * cost.elapsed_s / times)


def _measure_restart(swarm: Swarm, tasks: int) -> Figures:
    before = swarm.sleepers()
    with swarm.changing() as cost:
        swarm.stop("w1")
        swarm.start("w1")
        swarm.create("after")
        swarm.wait_for_sleepers(tasks + 1)
    yield Figure(f"{tasks} tasks: restart until all and a new one run", "CPU s", cost.worker)
    yield Figure(f"{tasks} tasks: ended by the restart", "tasks", len(before - swarm.sleepers()))


def _measure_dns_waits(swarm: Swarm) -> dict[str, float]:
    """Return each name's longest time without an answer in a restart, if a task can outlive one."""
    if not swarm.keeps_tasks:
        return {}
    for name in _NAMES:
        (swarm.shared / name).touch()
    swarm.create_python("lookups", "", docker_lookups.__file__, *_NAMES)
    restarts = [_restart_under_lookups(swarm) for _ in range(1 if swarm.smoke else 3)]
    swarm.cli("service rm lookups")
    return {name: median(each[name] for each in restarts) for name in _NAMES}


def _restart_under_lookups(swarm: Swarm) -> dict[str, float]:
    def answers(name: str, since_s: float) -> list[float]:
        return [each for each in map(float, (swarm.shared / name).read_text().split()) if each >= since_s]

    def wait_for_answers() -> float:
        now_s = time.monotonic()
        wait_until(lambda: all(answers(name, now_s) for name in _NAMES), "lookups are answered")
        return now_s

    wait_for_answers()
    swarm.settle()
    start_s = wait_for_answers()
    swarm.stop("w1")
    swarm.start("w1")
    swarm.settle()
    wait_for_answers()
    return {name: max(b - a for a, b in pairwise(answers(name, start_s))) for name in _NAMES}
