"""Stalls and restarts of a worker beside other work."""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from math import inf

from tests.explore.actions.faults import Pause, Restart, Resume, Start
from tests.explore.driver.swarm import Swarm
from tests.explore.model.interludes import Interlude, given_up_at
from tests.explore.model.state import Kind


def beside(
    swarm: Swarm,
    interlude: Interlude | None,
    work: Callable[[], object],
) -> float:
    """Do the work, and return when the worker is back too. The result is that of `given_up_at`."""
    if interlude is None:
        work()
        return inf
    host, stalls = interlude.host, interlude.kind is Kind.PAUSED

    def leave() -> float:
        time.sleep(interlude.delay_s)
        began = time.monotonic()
        (Pause() if stalls else Restart()).perform(swarm, host, "worker" if stalls else "stop")
        return began

    def come_back() -> float:
        began = leaving.result()
        time.sleep(max(began + interlude.seconds - time.monotonic(), 0))
        (Resume() if stalls else Start()).perform(swarm, host, "worker")
        return given_up_at(began, time.monotonic(), swarm.model.setup, os.getloadavg()[0] / os.cpu_count())

    with ThreadPoolExecutor(1) as pool:
        leaving, returning = pool.submit(leave), pool.submit(come_back)
        if not interlude.delay_s:
            leaving.result()
        work()
        return returning.result()
