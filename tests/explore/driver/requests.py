"""A stream of requests to services, over their virtual IPs and published ports."""

import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.failure import Stuck
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.invariants.reports import await_green
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import Placement

ANSWERED: Final = "requests answered in start-first updates"
_ROUTES: Final = 8
_TICK_S: Final = 0.1
_REPLY_S: Final = 5.0


def await_calm(swarm: Swarm) -> Placement:
    """Wait until the round's earlier changes have reached all nodes."""
    swarm.settle()
    await_green(swarm)
    return swarm.settle()


def none_may_fail(swarm: Swarm, invariant: str, routes: Sequence[Route], change: Callable[[], object]) -> int:
    """Make the change under requests, and return their number. Raise Stuck if any has no answer."""
    prober, timeout_s = Prober(), swarm.limit_s(_REPLY_S)
    stopping = threading.Event()

    def send() -> list[Probe]:
        probes = []
        while not stopping.wait(swarm.limit_s(_TICK_S)):
            for route in routes:
                prober.launch(Probe(route, timeout_s))
            probes += prober.collect(_TICK_S)
        return probes + prober.exchange([])

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            change()
        finally:
            stopping.set()
    if failed := _failures(probes := sending.result()):
        raise Stuck(invariant, f"{len(failed)} of {len(probes)} failed: {'; '.join(failed[:5])}")
    return len(probes)


def working_routes(swarm: Swarm, placement: Placement, selects: Callable[[Route], object]) -> list[Route]:
    """Return a sample of the selected, allowed routes to other services, once they answer."""
    routes = [
        each
        for each in all_routes(swarm.model, placement)
        if each.service not in ("", each.source.owner) and each.flow is Flow.NEW and selects(each)
    ]
    allowed = [each for each in routes if each.servers and each.verdict(swarm.model).passes]
    chosen, prober = random.sample(allowed, min(_ROUTES, len(allowed))), Prober()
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
