"""Checks of tasks that fail while their worker has no leader."""

import os
import random
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final

from tests.explore.driver import backups, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.invariants.files import wrong_files
from tests.explore.model.history import pace_of
from tests.explore.model.names import Lookup, rare_lookups
from tests.explore.model.restarts import SERVES_AGAIN_S, may_lose_address, must_know, must_reach, must_restart
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.slots import Run
from tests.explore.model.state import Endpoint

from swarmnet.api.v1.local_pb2 import GetInfoRequest, LocalInfo
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.client.managers import blocking_channel

Target = Route | Lookup
_INVARIANT: Final = "failed_tasks_restart_in_place"
_BACK: Final = "{} tasks back without a leader"
_NOTICED_S: Final = 20.0
_SAMPLE: Final = 3
"""The number of direct routes, of virtual IPs, of published ports and of names that are tried for a task."""
_TRIES: Final = 8
"""The connections for each further task that a balancer may choose."""
_REPLY_S: Final = 0.5


def fail(swarm: Swarm, host: str, names: Sequence[str], *, sicken: bool) -> dict[str, int]:
    """Fail one task of each name at once, always the same. Raise Stuck unless each follows its policy."""
    _await_no_session(swarm, host)
    alive = sorted(swarm.journal.alive(), key=lambda each: each.task)
    runs = {e.slot.service: e for e in alive if e.host == host and e.slot.service in names}.values()
    lost = [each for each in runs if not must_restart(swarm.model, each.slot.service, host)]
    tasks = {each.id: each for each in swarm.placement.endpoints}
    steady = (each for each in alive if each not in lost and swarm.model.changes.spares(each.slot.service))
    steady = (e for e in steady if e.host != host or not may_lose_address(swarm.model, e.slot.service, host))
    clients = {each.task for each in steady} | {each.id for each in swarm.placement.hosts}
    targets = {each: _working_targets(swarm, tasks[each.task], clients) for each in runs if each not in lost}

    def follow(run: Run) -> None:
        _end(swarm, run, tasks.get(run.task), sicken=sicken)
        if run in lost:
            _require_down(swarm, run)
        else:
            _await_return(swarm, tasks[run.task], targets[run])

    with ThreadPoolExecutor(len(runs) + 1) as pool:
        list(pool.map(follow, runs))
    return {
        _BACK.format("unhealthy" if sicken else "crashed"): len(targets),
        "routes and names back without a leader": sum(map(len, targets.values())),
        "tasks left down without a leader": len(lost),
    }


def fail_before_acceptance(swarm: Swarm, manager: str, worker: str, names: Sequence[str]) -> dict[str, int]:
    """Restore the sole manager, `fail` tasks on a worker that it refuses, and then accept all workers."""

    def run(*words: str) -> None:  # the model has no serving manager yet
        result = swarm.attempt(*words, on=manager)
        require_none(
            "commands_succeed", [f"swarmnet {words[0]} {words[1]}: {result.err}"] * bool(result.status)
        )

    def not_refused() -> list[str]:
        error = _info(swarm, worker).error
        return [f"{worker} reports `{error}`"] * ("restored from a backup" not in error)

    swarm.erase_state(manager, "manager")
    swarm.lab.start(manager, daemon="manager")
    run("swarm", "restore", *backups._files(swarm))
    waits.until_none(swarm, _INVARIANT, not_refused, _NOTICED_S)
    counts = fail(swarm, worker, names, sicken=False)
    for each in swarm.model.setup.workers:
        run("node", "update", "--availability=active", each)
    return {"restores": 1, "tasks back before their worker's acceptance": counts[_BACK.format("crashed")]}


def _info(swarm: Swarm, host: str) -> LocalInfo:
    with blocking_channel(f"unix:{swarm.lab.socket(host, 'worker')}", None) as channel:
        return LocalStub(channel).GetInfo(GetInfoRequest(), timeout=waits.LIMIT_S)


def _await_no_session(swarm: Swarm, host: str) -> None:
    """Wait until the worker has noticed the outage. Before, a leader might hear of a task's end."""

    def sessions() -> list[str]:
        manager = _info(swarm, host).manager_id
        return [f"{host} still has a session with {manager}"] * bool(manager)

    waits.until_none(swarm, _INVARIANT, sessions, _NOTICED_S)


def _working_targets(swarm: Swarm, task: Endpoint, clients: set[str]) -> list[Target]:
    """Return a sample of the routes and names that lead to the task now, and must do so again."""
    model, placement = swarm.model, swarm.placement
    routes = [e for e in all_routes(model, placement) if e.flow is Flow.NEW and must_reach(model, e, task)]
    routes = [each for each in routes if not (each.via and each.source.owner)]  # egress rules may apply
    names = [e for e in rare_lookups(model, placement) if e.label == task.name and all(e.answers)]
    if not model.changes.faulty:
        names += [replace(each, spelling=f"tasks.{task.owner}.{each.scope}") for each in names if each.scope]
    groups = (
        [each for each in routes if each.via],
        [each for each in routes if not each.via and each.service],
        [each for each in routes if not each.via and not each.service],
        [each for each in names if must_know(model, each.source.host, task)],
    )
    usable = ([each for each in group if each.source.id in clients] for group in groups)
    chosen = [one for each in usable for one in random.sample(each, min(_SAMPLE, len(each)))]
    return list(set(chosen) - _missing(swarm, task, chosen))


def _missing(swarm: Swarm, task: Endpoint, targets: Iterable[Target]) -> set[Target]:
    """Return the targets that do not lead to the task."""
    tries = {e: 1 + _TRIES * (len(e.servers) - 1) if isinstance(e, Route) else 1 for e in targets}
    probes = (Probe(each, swarm.limit_s(_REPLY_S)) for each, count in tries.items() for _ in range(count))
    marks = {task.id}.union(*task.addresses.values())
    answered = (each for each in Prober().exchange(probes) if each.reply)
    return tries.keys() - {
        each.target
        for each in answered
        if marks.intersection(each.reply.split()[:1] if isinstance(each.target, Route) else each.reply)
    }


def _end(swarm: Swarm, run: Run, task: Endpoint | None, *, sicken: bool) -> None:
    if task is None:
        swarm.journal.fail_job(run)
    elif sicken:
        swarm.journal.mark_sick(run.task)
    else:
        swarm.crash(task)
    # A run that has not passed a check yet fails only after its start period of a minute.
    waits.until_none(swarm, _INVARIANT, lambda: [f"{run} still runs"] * (run in swarm.journal.alive()), 80)
    swarm.journal.cure(run.task)


def _require_down(swarm: Swarm, run: Run) -> None:
    time.sleep(SERVES_AGAIN_S)
    again = (each for each in swarm.journal.runs() if run in each.earlier)
    require_none("restarts_follow_their_policy", [f"{each} started again" for each in again])


def _await_return(swarm: Swarm, task: Endpoint, targets: Iterable[Target]) -> None:
    ended = time.monotonic()
    while True:
        took_s, problems = time.monotonic() - ended, ["no process"]
        if any(each.task == task.id for each in swarm.journal.alive()):
            targets = _missing(swarm, task, targets)
            if not (problems := [*(f"not reached: {e}" for e in targets), *wrong_files(swarm.model, [task])]):
                return
        if took_s > pace_of(swarm.model.setup, os.getloadavg()[0] / os.cpu_count()).limit_s(SERVES_AGAIN_S):
            require_none(_INVARIANT, [f"{task} ({task.id}) ended {took_s:.1f} s ago", *problems])
        time.sleep(0.2)
