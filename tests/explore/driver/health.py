"""Checks of tasks whose health check fails."""

import time
from typing import Final

from tests.explore.actions.services import SICK_AFTER_S
from tests.explore.driver import requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.model.names import all_lookups, lookups_of_starting
from tests.explore.model.state import Placement

_REPLACED_S: Final = 15.0
_NEVER: Final = (
    "--health-cmd=bash -c 'exec 3</dev/tcp/127.0.0.1/81' && echo not-$((1+1))-ready; false",
    "--health-start-period=1h",
    "--health-start-interval=1s",
)
_LISTENS: Final = "not-2-ready"
"""The output of that check once the task could answer requests. The command's own text differs."""


def sicken(swarm: Swarm, name: str, number: int) -> None:
    """Make a task's checks fail. It must end after its retries, and `service ps` must say why."""
    task = requests.await_calm(swarm).of(name)[number]

    def running() -> list[str]:
        return [f"{each} still runs" for each in swarm.journal.alive() if each.task == task.id]

    began = time.monotonic()
    swarm.journal.mark_sick(task.id)
    waits.until_none(swarm, "unhealthy_tasks_are_replaced", running, _REPLACED_S)
    took_s = time.monotonic() - began
    require_none("health_checks_are_retried", [f"{task} ended in {took_s:.1f} s"] * (took_s < SICK_AFTER_S))
    _await_row(swarm, name, f"sick-{task.id}")
    swarm.settle()


def stall(swarm: Swarm, name: str) -> int:
    """Start tasks that never get healthy. The old ones must stay, and be alone in balancers and names."""
    before = requests.await_calm(swarm)
    routes = requests.working_routes(swarm, before, lambda each: each.service == name)
    lookups = [each for each in all_lookups(swarm.model, before) if name in each.owners(swarm.model)]

    def update() -> None:
        swarm.command("service", "update", "-d", name, *_NEVER)
        _await_row(swarm, name, "Starting", _LISTENS)
        swarm.command("node", "wait")
        probes = Prober().exchange(Probe(each, swarm.limit_s(5)) for each in (*routes * 8, *lookups))
        mistakes = ((each.target, each.target.mistake(swarm.model, each.reply)) for each in probes)
        require_none("unready_tasks_get_no_traffic", [f"{each}: {text}" for each, text in mistakes if text])
        waits.until_none(swarm, "starting_tasks_have_names", lambda: _nameless(swarm, name, before))
        swarm.command("service", "rollback", "-d", name)
        kept = swarm.settle().ids()
        lost = [f"{each} was replaced" for each in before.of(name) if each.id not in kept]
        require_none("unready_tasks_replace_none", lost)

    return len(lookups) + requests.none_may_fail(swarm, "start_first_loses_no_request", routes, update)


def _nameless(swarm: Swarm, name: str, before: Placement) -> list[str]:
    started = {each.task for each in swarm.journal.alive()} - before.ids()
    tasks = swarm.locate(started).of(name)
    lookups = [one for each in tasks for one in lookups_of_starting(each, before)]
    probes = Prober().exchange(Probe(each, swarm.limit_s(5)) for each in lookups)
    return [f"{e.target}: {e.reply}" for e in probes if not e.target.answers[0].issubset(e.reply or ())]


def _await_row(swarm: Swarm, name: str, *words: str) -> None:
    def missing() -> list[str]:
        out = swarm.command("service", "ps", "--no-trunc", name)
        is_shown = any(all(each in row for each in words) for row in out.splitlines())
        return [] if is_shown else [f"`service ps` has no row with {words}: {out}"]

    waits.until_none(swarm, "failing_checks_are_reported", missing)
