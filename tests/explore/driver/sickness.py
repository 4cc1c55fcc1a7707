"""Faults of disks, and checks of what the swarm runs and reports while a host is sick."""

import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import SickDisk, Swarm
from tests.explore.driver.visitor import is_running, tasks_of
from tests.explore.driver.volumes import names
from tests.explore.model import sickness
from tests.explore.model.state import OUTSIDE, Disk, Endpoint

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)
_BALLAST_BYTES: Final = (490_000, 100_000, 20_000, 4000, 800, 10)
_REFILL_S: Final = 0.5
_MOST_BALLAST: Final = 120


def _await(
    swarm: Swarm, invariant: str, problems: Callable[[], Iterable[str]], seconds: float, since: float = 0
) -> None:
    spent_s = (time.monotonic() - since) / swarm.model.setup.slowness if since else 0
    waits.until_none(swarm, invariant, lambda: list(problems()), seconds - spent_s)


def _status(swarm: Swarm, *words: str) -> tuple[bool, str]:
    """Return whether `status` has a line with all the words, and its output."""
    result = swarm.attempt("status", on=swarm.model.serving_manager() or "m1")
    text = result.out + result.err
    return any(names(each, *words) for each in text.splitlines()), text


def _unnamed(swarm: Swarm, *words: str) -> list[str]:
    is_named, text = _status(swarm, *words)
    return [] if is_named else [f"`status` has no line with {words}: {text}"]


def break_disk(swarm: Swarm, host: str, disk: Disk) -> None:
    lab, descriptor = swarm.lab, os.open(swarm.state_folder(host) / "hang", os.O_WRONLY | os.O_CREAT)
    {Disk.FULL: lab.fill_disk, Disk.READ_ONLY: lab.protect_disk, Disk.STALLED: lab.freeze_disk}[disk](host)
    swarm.sick_disk = SickDisk(time.monotonic(), descriptor)
    if disk is Disk.FULL:
        swarm.sick_disk.upkeep.enter_context(_refilling(swarm, host))
        if host in swarm.model.setup.manager_hosts:
            swarm.sick_disk.ballast += _exhaust_raft_log(swarm)


@contextmanager
def _refilling(swarm: Swarm, host: str) -> Iterator[None]:
    """Take the space that ended tasks free, which would otherwise end the fault."""
    stopping = threading.Event()

    def refill() -> None:
        while not stopping.wait(_REFILL_S):
            swarm.lab.fill_disk(host)

    (thread := threading.Thread(target=refill, daemon=True)).start()
    yield
    stopping.set()
    thread.join()


def _exhaust_raft_log(swarm: Swarm) -> Iterator[str]:
    """Create configs until the manager has used the space that it had allocated, and yield their names."""
    file, numbers = swarm.lab.run_dir(OUTSIDE) / "ballast", count()
    for size in _BALLAST_BYTES:
        file.write_bytes(os.urandom(size))
        for number in numbers:
            if number > _MOST_BALLAST or swarm.attempt("config", "create", f"c{number}", str(file)).status:
                break
            yield f"c{number}"


def await_name(swarm: Swarm) -> None:
    model, state = swarm.model, swarm.sick_disk
    words = model.sick_disk.host, model.sick_disk.disk.value
    words += ("problem",) * (words[0] in model.setup.workers)  # one lost manager of three is a warning
    _await(swarm, "sick_disks_are_named", lambda: _unnamed(swarm, *words), sickness.DISK_NAMED_S, state.since)
    state.named_at = time.monotonic()
    residents = (each for each in swarm.journal.alive() if each.host == model.sick_disk.host)
    state.residents = [each for each in residents if model.changes.spares(each.slot.service)]


def heal_disk(swarm: Swarm) -> None:
    fault = swarm.model.sick_disk
    if ballast := swarm.sick_disk.ballast:
        _await(swarm, "removals_need_no_space", lambda: _unremoved(swarm), waits.LIMIT_S)
    require_none("tasks_stay_on_sick_hosts", list(_evicted(swarm)))
    swarm.sick_disk.upkeep.close()
    swarm.lab.heal_disk(fault.host)
    os.close(swarm.sick_disk.descriptor)

    def named() -> list[str]:
        is_named, text = _status(swarm, fault.host, fault.disk)
        return [f"`status` still says: {text}"] * is_named

    _await(swarm, "conditions_clear", named, sickness.DISK_NAMED_S)
    if ballast:
        swarm.command("config", "rm", *ballast)


def _unremoved(swarm: Swarm) -> Iterator[str]:
    return (f"{e} still runs" for e in swarm.journal.alive() if e.slot.service not in swarm.model.workloads)


def _evicted(swarm: Swarm) -> Iterator[str]:
    model, alive = swarm.model, swarm.journal.alive()
    for run in (each for each in swarm.sick_disk.residents if each not in alive):
        service = model.services.get(name := run.slot.service)
        if service and service.serial == run.slot.serial and sickness.must_stay(model, name, run.host):
            yield f"{run} was stopped, although its successor can start nowhere"


def await_avoidance(swarm: Swarm) -> dict[str, int]:
    model, fault = swarm.model, swarm.model.sick_disk
    _start_newcomers(swarm)
    services = sickness.unhindered(model, fault.host)
    _await(swarm, "updates_avoid_sick_hosts", lambda: _unfinished(swarm, services), waits.LIMIT_S)
    runs = [each for each in swarm.journal.runs() if each.host == fault.host]
    late = [f"{each} has started" for each in runs if each.started > swarm.sick_disk.named_at]
    require_none("new_tasks_avoid_sick_hosts", late)
    # On a stalled disk, a result only has to outlast the stall, which the check judges.
    results = {e.task for e in swarm.sick_disk.residents if e.slot.service in model.finished}
    if fault.disk is not Disk.STALLED:
        _await(swarm, "results_need_no_disk", lambda: _incomplete(swarm, results), waits.LIMIT_S)
    return {
        "sick hosts avoided": 1,
        "updates beside sick hosts": len(model.changes.replaced.intersection(services)),
        "jobs finished on sick hosts": len(results),
    }


def _start_newcomers(swarm: Swarm) -> None:
    """Run a service that has no restart attempt to spare, and enough replicas for all workers."""
    model, began = swarm.model, time.monotonic()
    replicas = model.setup.worker_count
    words = f"--name=newcomer --replicas={replicas} --restart-condition=none --stop-grace-period=1s"
    swarm.command("service", "create", "-d", *words.split(), "host", "sleep", "infinity")

    def missing() -> list[str]:
        tasks = tasks_of(swarm, "newcomer")
        return [f"newcomer has {_describe(tasks)}"] * (sum(map(is_running, tasks)) != replicas)

    is_unknown = model.sick_disk.host in model.setup.workers and swarm.sick_disk.named_at > began
    limit_s = sickness.NEW_TASKS_S + sickness.DISK_NAMED_S * is_unknown
    _await(swarm, "new_tasks_avoid_sick_hosts", missing, limit_s, began)
    swarm.command("service", "rm", "newcomer")


def _describe(tasks: Iterable[types.Task]) -> list[str]:
    return [f"{e.slot} v{e.spec_version} {types.TaskState.Name(e.state)} {e.message}" for e in tasks]


def _unfinished(swarm: Swarm, unhindered: Sequence[str]) -> Iterator[str]:
    model, host = swarm.model, swarm.model.sick_disk.host
    nodes = swarm.api.ListNodes(control.ListNodesRequest()).nodes
    sick = {each.node.meta.id for each in nodes if each.node.hostname == host}
    for service in (each.service for each in swarm.api.ListServices(control.ListRequest()).services):
        name, status = service.spec.name, service.update_status
        require_none("sick_hosts_pause_no_update", [f"{name}: {status.message}"] * (status.state in _PAUSED))
        if name not in unhindered:
            continue
        tasks, wanted = tasks_of(swarm, name), model.services[name].replicas
        if wanted is None:
            tasks = [each for each in tasks if each.node_id not in sick]
            wanted = len(set(model.eligible(model.services[name])) - {host})
        serving = (e for e in tasks if is_running(e) and e.desired_state == e.state and not e.unreachable)
        if [each.spec_version for each in serving] != [service.spec_version] * wanted:
            yield f"{name} needs {wanted} tasks of v{service.spec_version}, but has {_describe(tasks)}"


def _incomplete(swarm: Swarm, ids: set[str]) -> list[str]:
    tasks = swarm.api.ListTasks(control.ListTasksRequest()).tasks
    return _describe(e for e in tasks if e.meta.id in ids and e.state != types.TASK_STATE_COMPLETE)


def hang(swarm: Swarm, services: Sequence[str]) -> dict[str, int]:
    model, host = swarm.model, swarm.model.sick_disk.host
    tasks = {e.owner: e for name in services for e in swarm.placement.of(name) if e.host == host}
    for each in tasks.values():
        swarm.hang(each)

    def problems() -> Iterator[str]:
        return (text for each in tasks.values() for text in _unhandled(swarm, each))

    _await(swarm, "unkillable_tasks_are_unreachable", problems, sickness.STAND_IN_S)
    return Counter(
        f"unkillable tasks {'awaited' if model.services[e].stateful else 'replaced'}" for e in tasks
    )


def _unhandled(swarm: Swarm, task: Endpoint) -> Iterator[str]:
    alive = swarm.journal.alive()
    run = next((each for each in alive if each.task == task.id), None)
    require_none("tasks_hang", [f"{task} has ended despite its stalled write"] * (run is None))
    successors = {each.task for each in alive if each.slot == run.slot} - {task.id}
    listed = [each for each in tasks_of(swarm, task.owner) if str(each.slot) == run.slot.number]
    if not any(each.meta.id == task.id and each.unkillable for each in listed):
        yield f"{task} is not listed as unkillable: {_describe(listed)}"
    elif swarm.model.services[task.owner].stateful:
        require_none("successors_wait", [f"{each} started while {run} ran" for each in successors])
        if "kill" not in (out := swarm.transcript("service", "ps", "--no-trunc", task.owner)).lower():
            yield f"{task} does not say why its slot waits: {out}"
        yield from _unnamed(swarm, "problem", task.owner)
    elif not any(each.meta.id in successors and is_running(each) for each in listed):
        yield f"{task} has no stand-in: {_describe(listed)}"


def await_loss(swarm: Swarm, host: str) -> None:
    words = "problem", "packet loss", host
    _await(swarm, "packet_loss_is_named", lambda: _unnamed(swarm, *words), sickness.LOSS_NAMED_S)
