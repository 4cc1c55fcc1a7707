"""The events of bench/availability in which something hangs or degrades, inside one lab.

    python -m bench.availability.sick FILE plain|encrypted full|smoke EVENT...

Appends each figure to FILE as a line of JSON. The time until something that never happened is infinite.
"""

import json
import math
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from bench.availability.app import INTERVAL_S
from bench.availability.stage import CLIENTS, POOLS, WORKERS, Stage, Window, count_failures, note, wait_until
from tests.faults.hitless.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_HEARTBEAT_PERIOD_S
from swarmnet.lab import Lab

DISKS: Final = ("m1", "w2", "outside")
_POLL_S: Final = 1.0
_STATUS_S: Final = 30
_LOSS_STATUS_S: Final = 120
_STALL_S: Final = 45.0
"""Beyond an election and the 30 s for which a new leader awaits the workers."""
_MOUNT: Final = Path("/run/network-mount")
_ANSWERS: Final = "bash -c 'exec 3<>/dev/tcp/127.0.0.1/8000 && printf x >&3 && read -n 1 <&3'"
_CHECKED: Final = "--health-interval 2s --health-timeout 2s --health-retries 3 --stop-grace-period 2s"
_HEALTH_LIMIT_S: Final = 3 * (2 + 2)
_EARLIEST_SIGKILL_S: Final = 3 * 2 + 2 * 2 + 2
"""Three timeouts, the intervals between them, and the grace period."""
_ONE_CHECK_REQUESTS: Final = round(1 / INTERVAL_S)
"""A new task is checked once a second, so two equal updates can differ by this many requests."""
_LONG_STALL_S, _SHORT_STALL_S = 10, 6
_RESTART_S: Final = 6
_ONE_WAIT_S: Final = 15
_PAIR: Final = ("m1", "w2")


class Figure(NamedTuple):
    case: str
    unit: str
    value: float
    at_most: float | None = None


def stall_leader(stage: Stage) -> Iterator[Figure]:
    if len(stage.swarm.managers) == 1:
        return
    case = "leader's disk stalls"
    others = Swarm(replace(stage.lab, hosts=tuple(each for each in stage.lab.hosts if each.name != "m1")))
    down: set[str] = set()

    def running_tasks() -> set[str]:
        return {task.meta.id for name in ("web", "client") for task in others.running(name).values()}

    def runs_new_task() -> bool:
        services = others.call("ListServices", control.ListRequest()).services
        if any(each.service.spec.name == "new" for each in services):
            return bool(others.running("new"))
        _ask(stage, "service create -d --name new --constraint node.hostname!=m1 host sleep infinity")
        return False

    def record_down_workers() -> None:
        workers = (view.node for view in others.nodes() if view.node.role == types.ROLE_WORKER)
        down.update(node.hostname for node in workers if node.state == types.NODE_STATE_DOWN)

    with stage.serving(WORKERS, "--mode global"):
        before = running_tasks()
        with _disk_fault(stage, Lab.freeze_disk, "m1"), stage.counting() as window:
            with (
                _watching_status(stage, case, "m1", "managers.*stalled") as named,
                ThreadPoolExecutor(1) as pool,
            ):
                started = pool.submit(_time_until, stage, runs_new_task, _STALL_S)
                _time_until(stage, record_down_workers, _STALL_S)
            yield named.result()
        yield Figure(f"{case}: workers down", "workers", len(down), 0)
        yield Figure(f"{case}: tasks replaced", "tasks", len(before - running_tasks()), 0)
        yield Figure(f"{case}: a new task runs after", "s", started.result(), 20)
        yield from _failures(case, window)
        _ask(stage, "service rm new")


def update_beside_sick_worker(stage: Stage) -> Iterator[Figure]:
    """Update the only replica, stop-first. w2 has no task, so the scheduler would prefer it."""

    def update() -> tuple[Window, bool]:
        with stage.counting() as window:
            done = stage.lab.run("m1", ["swarmnet", "service", "update", "-q", "--force", "web"])
            stage.wait_for_answers(1)
        return window, bool(done.returncode)

    with stage.serving(["w1"], "--constraint node.hostname!=m1"):
        stage.set_availability(["w2"], types.AVAILABILITY_PAUSE)
        usual, _ = update()
        yield from _failures("update without the sick worker", usual)
        stage.set_availability(["w2"], types.AVAILABILITY_ACTIVE)
        for cause, fault in (("full", Lab.fill_disk), ("read-only", Lab.protect_disk)):
            case = f"update beside a {cause} worker"
            with _disk_fault(stage, fault, "w2"):
                yield _time_status(stage, case, "w2", cause)
                window, has_failed = update()
            yield Figure(f"{case}: paused or failed", "updates", int(has_failed), 0)
            for client in CLIENTS:
                limit = count_failures(usual[client]) + _ONE_CHECK_REQUESTS
                yield Figure(
                    f"{case}: failed, by {client}", "requests", count_failures(window[client]), limit
                )


def hang_log(stage: Stage) -> Iterator[Figure]:
    case, limit_s = "one of three replicas has a stalled log", _HEALTH_LIMIT_S + 5
    with (
        stage.serving(WORKERS, f"--mode global {_CHECKED} --env VERBOSE=1", check=_ANSWERS),
        _disk_fault(stage, Lab.freeze_disk, "w2"),
        stage.counting() as window,
        _watching_status(stage, case, "w2", "stalled") as named,
    ):
        stage.observe(_STALL_S)
    yield named.result()
    yield from _failures(case, window)
    hung_s = min((each.began_s for requests in window.values() for each in requests if each.error), default=0)
    for client, requests in window.items():
        late = count_failures([each for each in requests if each.began_s >= hung_s + limit_s])
        yield Figure(f"{case}: failed after {limit_s} s, by {client}", "requests", late, 0)


def hang_mount(stage: Stage) -> Iterator[Figure]:
    """Freeze another host's disk, which only w2 has mounted. w2's own disk stays healthy."""
    device = stage.lab.run(
        "outside", ["findmnt", "-nt", "ext4", "-o", "SOURCE", str(STATE_DIR)]
    ).stdout.strip()
    _MOUNT.mkdir()
    _MOUNT.chmod(0o777)
    stage.lab.run("w2", ["sh", "-ec", f"mount {device} {_MOUNT}; chmod 777 {_MOUNT}"]).check_returncode()
    options = f"{_CHECKED} --mount type=bind,source={_MOUNT},target=/mnt --env CACHE=/mnt/cache"

    def has_stand_in() -> bool:
        return bool(set(stage.placement()) - {"w2"})

    case = "the only replica cannot be killed"
    with stage.serving(["w2"], f"{options} --stateful=false", check=_ANSWERS):
        with (
            _disk_fault(stage, Lab.freeze_disk, "outside"),
            stage.counting() as window,
            _watching_status(stage, case, "w2", "cannot be killed") as named,
        ):
            if math.isfinite(_time_until(stage, has_stand_in, 2 * _STALL_S)):
                stage.wait_for_answers(1)
        yield named.result()
    for client, requests in window.items():
        served_s = min((e.began_s + e.took_s for e in requests if e.server), default=math.inf)
        name = f"{case}: a stand-in serves after SIGKILL, by {client}"
        yield Figure(name, "s", round(served_s - _EARLIEST_SIGKILL_S, 1), 30)

    def says_why() -> bool:
        return "cannot be killed" in _ask(stage, "service ps --no-trunc web")

    case = "a stateful replica cannot be killed"
    with (
        stage.serving(["w2"], f"{options} --stateful", check=_ANSWERS),
        _disk_fault(stage, Lab.freeze_disk, "outside"),
    ):
        said_s = _time_until(stage, says_why, 2 * _STALL_S) - _EARLIEST_SIGKILL_S
        yield Figure(f"{case}: its slot says why after SIGKILL", "s", said_s, 30)
        stage.observe(10)
        yield Figure(f"{case}: stand-ins", "tasks", int(has_stand_in()), 0)


def cut_open_connections(stage: Stage) -> Iterator[Figure]:
    with stage.serving(["w2"], "", pools=True):
        with stage.counting() as window:
            stage.lab.power_off("w2")
            stage.wait_for_answers(1)
        stage.lab.boot("w2")
        stage.wait_for_nodes()
    fresh = [each for client in CLIENTS for each in window[client]]
    replaced_s = min(each.began_s + each.took_s for each in fresh if each.server == fresh[-1].server)
    for pool in POOLS:
        ended_s = max(each.began_s + each.took_s for each in window[pool] if each.error)
        case = f"power loss: open connections end after the replacement, by {pool}"
        yield Figure(case, "s", round(ended_s - replaced_s, 1), 30)


def lose_packets(stage: Stage) -> Iterator[Figure]:
    with stage.serving(WORKERS, "--mode global"):
        _wait_until_healthy(stage)
        stage.lab.impair("w2", loss=0.3)
        yield _time_status(stage, "30% packet loss", "w2", "packet loss|loses", _LOSS_STATUS_S)
        stage.lab.heal()


def stall_clients_worker(stage: Stage) -> Iterator[Figure]:
    """Do each kind of planned work while w1's kernel keeps balancing, and its worker is frozen."""

    def measure(
        work: str, act: Callable[[], None], stall_s: int, hosts: Sequence[str] = _PAIR, options: str = ""
    ) -> Iterator[Figure]:
        with _serving_elsewhere(stage, hosts, options), stage.counting() as window:
            stage.lab.pause("w1")
            with _doing_later(stage, stall_s, lambda: stage.lab.resume("w1")):
                act()
            stage.wait_for_answers(len(_PAIR))
        return _failures(f"{work} beside a worker stalled for {stall_s} s", window, at_most=0)

    def drain() -> None:
        stage.set_availability(["w2"], types.AVAILABILITY_DRAIN)
        wait_until(lambda: stage.placement() == ["m1", "m1"], "the task has left w2")
        stage.set_availability(["w2"], types.AVAILABILITY_ACTIVE)

    def reboot() -> None:
        stage.lab.shutdown("w2")
        stage.lab.boot("w2")

    with _slow_heartbeats(stage):
        yield from measure("update", stage.replace_tasks, _LONG_STALL_S)
        start_first = "--update-order start-first"
        yield from measure("start-first update", stage.replace_tasks, _LONG_STALL_S, options=start_first)
        yield from measure("scale-down", lambda: stage.scale(len(_PAIR)), _SHORT_STALL_S, 2 * _PAIR)
        yield from measure("drain", drain, _SHORT_STALL_S)
        yield from measure("shutdown", reboot, _LONG_STALL_S)


def update_during_restart(stage: Stage) -> Iterator[Figure]:
    with _serving_elsewhere(stage, _PAIR), stage.counting() as window:
        stage.lab.stop("w1", keep_sockets=True)
        with _doing_later(stage, _RESTART_S, lambda: stage.start("w1", "worker").wait_until_answering()):
            stage.replace_tasks()
        stage.wait_for_answers(len(_PAIR))
    yield from _failures("update during a worker's restart", window, at_most=0)


def update_beside_dead_host(stage: Stage) -> Iterator[Figure]:
    """Update two tasks each on m1 and w1. w2 is their peer on `net`, and on the ingress network."""
    hosts = 2 * ("m1", "w1")
    resolution_s = len(hosts)  # each new task is checked once a second

    def update() -> tuple[float, Window]:
        stage.wait_for_answers(len(hosts))  # nothing waits for the peers of a task that had no clients
        with stage.counting() as window:
            start_s = time.monotonic()
            stage.replace_tasks()
            took_s = time.monotonic() - start_s
        return round(took_s, 1), window

    _ask(
        stage, "service create -q --name bystander --network net --constraint node.hostname==w2 host sleep 1d"
    )
    wait_until(lambda: stage.swarm.running("bystander"), "the bystander runs")
    options = f"--replicas {len(hosts)} --constraint node.hostname!=w2"
    with _slow_heartbeats(stage), stage.serving(hosts, options):
        usual_s, _ = update()
        yield Figure("update without the dead host: takes", "s", usual_s)
        stage.lab.power_off("w2")
        for turn, wait_s in (("first", _ONE_WAIT_S), ("second", 0)):
            case, (took_s, window) = f"{turn} update beside a dead host", update()
            yield Figure(f"{case}: takes longer by", "s", round(took_s - usual_s, 1), wait_s + resolution_s)
            yield from _failures(case, window, at_most=0)
        if any(node.state == types.NODE_STATE_DOWN for node in stage.workers().values()):
            sys.exit("the dead host was marked down before the updates had ended")
        stage.lab.boot("w2")
    _ask(stage, "service rm bystander")


@contextmanager
def _serving_elsewhere(stage: Stage, hosts: Sequence[str], options: str = "") -> Iterator[None]:
    """Run the service on other hosts than the clients'."""
    stage.wait_for_nodes()
    options = f"--replicas {len(hosts)} --constraint node.hostname!=w1 {options}"
    with stage.serving(hosts, options), stage.without_lookups():
        yield


@contextmanager
def _slow_heartbeats(stage: Stage) -> Iterator[None]:
    """Keep the managers from marking a silent worker down, after which nothing waits for it."""
    stage.swarm.update(heartbeat_period=MAX_HEARTBEAT_PERIOD_S)
    yield
    stage.swarm.update(heartbeat_period=round(HEARTBEAT_PERIOD_S))
    stage.wait_for_nodes()


@contextmanager
def _doing_later(stage: Stage, delay_s: float, act: Callable[[], None]) -> Iterator[None]:
    """Call `act` that long after the block begins. The block does not end before that."""

    def wait_and_act() -> None:
        stage.observe(delay_s)
        act()

    with ThreadPoolExecutor(1) as pool:
        acted = pool.submit(wait_and_act)
        yield
        acted.result()


def _failures(case: str, window: Window, at_most: float | None = None) -> Iterator[Figure]:
    for client, requests in window.items():
        yield Figure(f"{case}: failed, by {client}", "requests", count_failures(requests), at_most)


@contextmanager
def _disk_fault(stage: Stage, fault: Callable[[Lab, str], None], host: str) -> Iterator[None]:
    _wait_until_healthy(stage)
    fault(stage.lab, host)
    note(f"{fault.__name__} on {host}")
    yield
    stage.lab.heal_disk(host)
    stage.wait_for_nodes()
    _wait_until_healthy(stage)


def _wait_until_healthy(stage: Stage) -> None:
    done = stage.lab.run("m1", ["swarmnet", "status", "--wait", "--wait-duration=3m"])
    if done.returncode:
        sys.exit(f"the swarm is unhealthy without a fault:\n{done.stdout}{done.stderr}")


@contextmanager
def _watching_status(stage: Stage, case: str, host: str, cause: str) -> Iterator[Future[Figure]]:
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(_time_status, stage, case, host, cause)


def _time_status(stage: Stage, case: str, host: str, cause: str, target_s: float = _STATUS_S) -> Figure:
    """Measure the time until one line of `status` names the host and matches the pattern `cause`."""
    lines: list[str] = []

    def is_named() -> bool:
        lines[:] = _ask(stage, "status").splitlines()
        return any(re.search(rf"\b{host}\b", each) and re.search(cause, each) for each in lines)

    took_s = _time_until(stage, is_named, target_s + _STATUS_S)
    note("\n".join(["status:", *lines]))
    return Figure(f"{case}: status names the host and cause after", "s", took_s, target_s)


def _time_until(stage: Stage, condition: Callable[[], object], limit_s: float) -> float:
    start_s = time.monotonic()
    while not condition():
        if stage.smoke or time.monotonic() - start_s > limit_s:
            return math.inf
        time.sleep(_POLL_S)
    return round(time.monotonic() - start_s, 1)


def _ask(stage: Stage, line: str) -> str:
    """Return the output of a command on the last manager, whose disk is never sick. The command may fail."""
    done = stage.lab.run(stage.swarm.managers[-1].name, ["swarmnet", *line.split()])
    if done.stderr:
        note(f"swarmnet {line}: {done.stderr.strip()}")
    return done.stdout


SICK_EVENTS: Final[dict[str, Callable[[Stage], Iterator[Figure]]]] = {
    "connections": cut_open_connections,
    "update": update_beside_sick_worker,
    "log": hang_log,
    "mount": hang_mount,
    "leader": stall_leader,
    "loss": lose_packets,
    "restarting": update_during_restart,
    "stall": stall_clients_worker,
    "dead": update_beside_dead_host,
}


def main() -> None:
    file, network, size, *events = sys.argv[1:]
    stage = Stage(Lab.load(), Path(sys.executable).parent, smoke=size == "smoke")
    stage.build(encrypted=network == "encrypted")
    with open(file, "a") as results:
        for event in events:
            note(f"--- {event}")
            for figure in SICK_EVENTS[event](stage):
                print(json.dumps(figure), file=results, flush=True)


if __name__ == "__main__":
    main()
