"""Updates and scale-downs under requests, of which none may fail."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from tests.explore.driver import requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, tasks_of
from tests.explore.model.interludes import Interlude
from tests.explore.model.state import Kind, Placement

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_POLL_S: Final = 0.5


def update(swarm: Swarm, name: str, options: Sequence[str], interlude: Interlude | None) -> dict[str, int]:
    placement, counts = requests.await_calm(swarm), Counter[str]()

    def change(away_until: float) -> None:
        is_held = away_until and _is_restarting(swarm, interlude.host)
        swarm.command("service", "update", "-d", name, *options)
        if is_held:
            counts["updates held for restarts"] += _keeps_tasks(swarm, placement, name, away_until)
        elif away_until and interlude.kind is Kind.PAUSED:
            counts["awaited nodes named"] += _names_node(swarm, name, interlude.host, away_until)
        swarm.settle()

    answered = _watch(swarm, placement, name, change, interlude)
    return requests.count(requests.ANSWERED, answered, interlude) | counts


def shrink(swarm: Swarm, name: str, replicas: int, interlude: Interlude | None) -> dict[str, int]:
    def surplus() -> list[str]:
        alive = [each for each in swarm.journal.alive() if each.slot.service == name]
        return [f"{name} has {len(alive)} processes, not {replicas}"] * (len(alive) != replicas)

    def change(_away_until: float) -> None:
        swarm.command("service", "update", "-d", name, f"--replicas={replicas}")
        waits.until_none(swarm, "swarm_settles", surplus)

    answered = _watch(swarm, requests.await_calm(swarm), name, change, interlude)
    return requests.count("requests answered in scale-downs", answered, interlude)


def _watch(
    swarm: Swarm,
    placement: Placement,
    name: str,
    change: Callable[[float], None],
    interlude: Interlude | None,
) -> int:
    """`change` gets the time until which a worker on the service's networks is surely away, or 0."""
    routes = requests.working_routes(swarm, placement, lambda each: each.service == name, interlude)
    networks, away_until = swarm.model.services[name].networks.keys(), 0.0
    if interlude and not interlude.delay_s:
        is_peer = any(e.host == interlude.host and e.addresses.keys() & networks for e in placement.endpoints)
        away_until = (time.monotonic() + interlude.seconds) * is_peer
    return requests.none_may_fail(
        swarm, "rollouts_lose_no_request", routes, lambda: change(away_until), interlude
    )


def _is_restarting(swarm: Swarm, host: str) -> bool:
    nodes = (each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes)
    return any(e.hostname == host and e.capabilities.departure == types.DEPARTURE_RESTART for e in nodes)


def _keeps_tasks(swarm: Swarm, placement: Placement, name: str, until: float) -> bool:
    """Raise Stuck if the managers stop a task before that time. Report whether there was time to look."""
    has_looked = False
    while True:
        time.sleep(_POLL_S)
        kept = {
            each.meta.id for each in tasks_of(swarm, name) if each.desired_state == types.TASK_STATE_RUNNING
        }
        if time.monotonic() > until:
            return has_looked
        stopped = [f"{each} was told to stop" for each in placement.of(name) if each.id not in kept]
        require_none("updates_wait_for_restarts", stopped)
        has_looked = True


def _names_node(swarm: Swarm, name: str, host: str, until: float) -> bool:
    """Report whether `service ps` names the host before that time, in the row of a task that waits for it."""
    while time.monotonic() < until:
        time.sleep(_POLL_S)
        stopping = [e.meta.id for e in tasks_of(swarm, name) if is_running(e) and e.desired_state > e.state]
        rows = swarm.command("service", "ps", "--no-trunc", name).splitlines() if stopping else ()
        if any(id_ in row and host in row.partition("Running")[2] for id_ in stopping for row in rows):
            return True
    return False
