"""The sections of bench/docker on the cost of tasks, health checks, logs and images."""

import os
from collections.abc import Iterator
from typing import Final, NamedTuple

from bench.docker.hosts import Footprint
from bench.docker.images import write_image
from bench.docker.swarms import Cost, Swarm, wait_until

_WINDOW_S: Final = 30.0
_HEALTH_INTERVAL_S: Final = 2
_LINE: Final = "x" * 99


class Figure(NamedTuple):
    case: str
    unit: str
    value: float
    at_most: float | None = None
    no_worse_than: str = ""
    """The role of the contender whose value is the target."""
    ratio: float | None = None
    """The highest ratio to that value, if not the usual one for the role."""


Figures = Iterator[Figure]


def watch_idle(swarm: Swarm) -> tuple[float, float]:
    """Return the CPU milliseconds a second of the idle manager and worker."""
    swarm.settle()
    with swarm.measuring() as cost:
        swarm.observe(_WINDOW_S)
    return 1000 * cost.manager / cost.elapsed_s, 1000 * cost.worker / cost.elapsed_s


def _by_host(case: str, cost: Cost) -> Figures:
    yield Figure(f"{case}: worker", "CPU s", cost.worker)
    yield Figure(f"{case}: manager", "CPU s", cost.manager)


def measure_tasks(swarm: Swarm) -> Figures:
    count = 2 if swarm.smoke else 100
    rates, empty = watch_idle(swarm), swarm.worker.footprint()
    for role, rate, used in zip(
        ("manager", "worker"), rates, (swarm.manager.footprint(), empty), strict=True
    ):
        yield Figure(f"idle {role}: CPU", "ms/s", rate)
        yield Figure(f"idle {role}: memory", "MiB PSS", used.pss_mib)
        yield Figure(f"idle {role}: anonymous memory", "MiB PSS", used.anonymous_mib)

    with swarm.changing() as cost:
        swarm.create("many", f"--replicas {count} --network net")
        swarm.wait_for_sleepers(count)
    yield Figure(f"start {count} tasks", "CPU s", cost.hosts, no_worse_than="previous")
    yield from _by_host(f"start {count} tasks", cost)

    yield Figure(f"worker with {count} idle tasks: CPU", "ms/s", watch_idle(swarm)[1])
    each = Footprint(
        *((now - then) / count for now, then in zip(swarm.worker.footprint(), empty, strict=True))
    )
    yield Figure("each task: memory", "MiB PSS", each.pss_mib, no_worse_than="previous")
    yield Figure("each task: kernel memory", "MiB", each.kernel_mib)
    yield Figure("each task: processes", "processes", each.processes)
    yield Figure("each task: threads", "threads", each.threads)

    with swarm.changing() as cost:
        swarm.cli("service rm many")
        swarm.wait_for_sleepers(0)
    yield Figure(f"stop {count} tasks", "CPU s", cost.hosts, no_worse_than="previous")
    yield from _by_host(f"stop {count} tasks", cost)
    yield _measure_client(swarm)


def _measure_client(swarm: Swarm) -> Figure:
    pairs = 1 if swarm.smoke else 5
    with swarm.measuring() as cost:
        for number in range(pairs):
            swarm.create(f"empty{number}", "--replicas 0")
            swarm.cli(f"service rm empty{number}")
    return Figure("service create -d or rm: client", "CPU s", cost.client / (2 * pairs))


def measure_health_checks(swarm: Swarm) -> Figures:
    count, marks = 2 if swarm.smoke else 50, swarm.shared / "checks"
    marks.touch()
    health = f"--health-cmd 'echo >>/mnt/{marks.name}' --health-interval {_HEALTH_INTERVAL_S}s"
    swarm.create("checked", f"--replicas {count} {health} {swarm.mount_shared}")
    swarm.wait_for_sleepers(count)
    swarm.observe(3 * _HEALTH_INTERVAL_S)
    before = marks.stat().st_size
    with swarm.measuring() as cost:
        swarm.observe(_WINDOW_S)
        wait_until(lambda: marks.stat().st_size > before, "checks have run")
    checks, due = marks.stat().st_size - before, count * cost.elapsed_s / _HEALTH_INTERVAL_S
    yield Figure(
        f"one health check among {count} tasks",
        "CPU ms",
        1000 * cost.worker / checks,
        no_worse_than="previous",
    )
    yield Figure("health checks that ran, of one for each interval", "%", 100 * checks / due)


def measure_logs(swarm: Swarm) -> Figures:
    lines, gate = 1000 if swarm.smoke else 200_000, swarm.shared / "gate"
    case = f"a log of {lines * (len(_LINE) + 1) / 1e6:g} MB"
    os.mkfifo(gate)
    script = f"read go </mnt/{gate.name}; yes {_LINE} | head -n {lines}; exec /bin/sleep 99999"
    options = f"--log-driver json-file --log-opt max-size=100m {swarm.mount_shared}"
    swarm.create("talker", options, ["sh", "-c", script])
    wait_until(lambda: swarm.worker.pids_of("sh"), "the task runs")
    with swarm.changing() as cost:
        gate.write_text("\n")
        swarm.wait_for_sleepers(1)
    yield Figure(f"write {case}", "CPU s", cost.worker)

    wait_until(lambda: swarm.cli("service logs talker").count(_LINE) == lines, "the log is complete")
    with swarm.measuring() as cost:
        swarm.cli("service logs talker")
    yield from _by_host(f"read {case}", cost)
    yield Figure(f"read {case}: client", "CPU s", cost.client)


def measure_image(swarm: Swarm) -> Figures:
    files, archive = 100 if swarm.smoke else 30_000, swarm.lab.folder / "large.tar"
    case = f"an image of {files:,} files"
    write_image(archive, "large:1", files)
    before_mib = swarm.worker.disk_mib()
    with swarm.changing() as load:
        swarm.cli("image load -q -i", str(archive), host="w1")
    with swarm.changing() as start:
        swarm.create("large", image="large:1")
        swarm.wait_for_sleepers(1)
    yield Figure(f"load and first start {case}", "CPU s", load.worker + start.worker, no_worse_than="docker")
    yield Figure(f"load {case}: worker", "CPU s", load.worker)
    yield Figure(f"load {case}: client", "CPU s", load.client)
    yield Figure(f"first start of {case}", "CPU s", start.worker)
    yield Figure(f"{case} on disk", "MiB", swarm.worker.disk_mib() - before_mib)
