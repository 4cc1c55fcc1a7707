"""A stream of requests to services, over their virtual IPs and published ports."""

import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.explore.driver import interludes, waits
from tests.explore.driver.failure import Stuck
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.invariants.reports import await_green
from tests.explore.model.interludes import Interlude
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import Placement

ANSWERED: Final = "requests answered in updates"
_ROUTES: Final = 8
_FROZEN_ROUTES: Final = 3
_TICK_S: Final = 0.1
_REPLY_S: Final = 5.0
_AFTERMATH_S: Final = 1.0
"""How long the requests go on after an interlude, to meet a worker that is catching up."""


def await_calm(swarm: Swarm) -> Placement:
    """Wait until the round's earlier changes have reached all nodes."""
    swarm.settle()
    await_green(swarm)
    return swarm.settle()


def none_may_fail(
    swarm: Swarm,
    invariant: str,
    routes: Sequence[Route],
    change: Callable[[], object],
    interlude: Interlude | None = None,
) -> int:
    """Make the change under requests, and return their number. Raise Stuck unless their service answers."""
    probes = during(swarm, routes, change, interlude)
    if failed := [*_strangers(swarm, probes), *_failures(probes)]:
        raise Stuck(invariant, f"{len(failed)} of {len(probes)} failed: {'; '.join(failed[:5])}")
    return len(probes)


def during(
    swarm: Swarm, routes: Sequence[Route], change: Callable[[], object], interlude: Interlude | None
) -> list[Probe]:
    """Make the change under requests, and return those that count."""
    prober, timeout_s = Prober(), swarm.limit_s(_REPLY_S)
    stopping, setup = threading.Event(), swarm.model.setup
    tick_s = _TICK_S if interlude and not (setup.emulated or setup.qemu) else swarm.limit_s(_TICK_S)

    def send() -> list[Probe]:
        probes = []
        while not stopping.wait(tick_s):
            for route in routes:
                prober.launch(Probe(route, timeout_s))
            probes += prober.collect(_TICK_S)
        return probes + prober.exchange([])

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            given_up = interludes.beside(swarm, interlude, change)
            time.sleep(_AFTERMATH_S * bool(interlude))
        finally:
            stopping.set()
    return [each for each in sending.result() if each.sent_at < given_up]


def _strangers(swarm: Swarm, probes: Sequence[Probe]) -> list[str]:
    """Describe the requests to a service that none of its tasks has answered."""
    owners = {each.task: each.slot.service for each in swarm.journal.runs()}
    answers = ((e.target, e.reply.split()[0]) for e in probes if e.reply and e.target.service)
    return [
        f"{e}: {task} of {owners.get(task)} answers" for e, task in answers if owners.get(task) != e.service
    ]


def count(name: str, answered: int, interlude: Interlude | None) -> dict[str, int]:
    return {name: answered} | ({f"{name} beside a {interlude.noun}": answered} if interlude else {})


def working_routes(
    swarm: Swarm, placement: Placement, selects: Callable[[Route], object], interlude: Interlude | None = None
) -> list[Route]:
    """Return a sample of the selected, allowed routes to other services, once they answer.

    It begins with virtual IPs and published ports that the interlude's host balances.
    """
    routes = [
        each
        for each in all_routes(swarm.model, placement)
        if each.service not in ("", each.source.owner) and each.flow is Flow.NEW and selects(each)
    ]
    allowed = [each for each in routes if each.servers and each.verdict(swarm.model).passes]
    random.shuffle(allowed)
    frozen = [each for each in allowed if interlude and (each.via or each.source.host) == interlude.host]
    first = [e for e in frozen if e.via][:_FROZEN_ROUTES] + [e for e in frozen if not e.via][:_FROZEN_ROUTES]
    chosen, prober = list(dict.fromkeys(first + allowed))[:_ROUTES], Prober()
    # A task without a health check may not be listening yet.
    waits.until_none(
        swarm,
        "new_connections_follow_rules",
        lambda: _failures(prober.exchange(Probe(e, 1) for e in chosen * 4)),
    )
    return chosen


def _failures(probes: list[Probe]) -> list[str]:
    now = time.monotonic()
    failed = (each for each in probes if not each.reply or " stopping " in each.reply)
    return [f"{e.target}: {e.reply or e.error}, {now - e.sent_at:.1f} s before the end" for e in failed]
