"""A stream of requests to one service, over its virtual IPs and published ports."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.failure import Stuck
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.invariants.reports import await_green
from tests.explore.model.routes import Flow, Route, all_routes

ANSWERED: Final = "requests answered in start-first updates"
_INVARIANT: Final = "start_first_loses_no_request"
_ROUTES: Final = 8
_TICK_S: Final = 0.1
_REPLY_S: Final = 5.0


def none_may_fail(swarm: Swarm, service: str, change: Callable[[], None]) -> int:
    """Make the change under requests, and return their number. Raise Stuck if any has no answer."""
    swarm.settle()
    await_green(swarm)
    routes, prober, timeout_s = _routes(swarm, service), Prober(), swarm.limit_s(_REPLY_S)
    stopping = threading.Event()

    def send() -> list[Probe]:
        probes = []
        while not stopping.wait(swarm.limit_s(_TICK_S)):
            for route in routes:
                prober.launch(Probe(route, timeout_s))
            probes += prober.collect(_TICK_S)
        return probes + prober.exchange([])

    # A task without a health check may not be listening yet.
    waits.until_none(swarm, _INVARIANT, lambda: _failures(prober.exchange(Probe(e, 1) for e in routes * 4)))
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            change()
        finally:
            stopping.set()
    if failed := _failures(probes := sending.result()):
        raise Stuck(_INVARIANT, f"{len(failed)} of {len(probes)} failed: {'; '.join(failed[:5])}")
    return len(probes)


def _routes(swarm: Swarm, service: str) -> list[Route]:
    """Return a sample of the allowed routes whose clients outlast the service's tasks."""
    routes = [
        each
        for each in all_routes(swarm.model, swarm.settle())
        if each.service == service != each.source.owner and each.flow is Flow.NEW
    ]
    allowed = [each for each in routes if each.servers and each.verdict(swarm.model).passes]
    return random.sample(allowed, min(_ROUTES, len(allowed)))


def _failures(probes: list[Probe]) -> list[str]:
    now = time.monotonic()
    return [f"{e.target}: {e.error}, {now - e.sent_at:.1f} s before the end" for e in probes if not e.reply]
