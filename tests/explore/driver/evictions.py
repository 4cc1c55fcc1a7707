"""Checks of how tasks leave a node: their order, their pace, and the requests meanwhile."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from tests.explore.driver import quorum, requests, volumes, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, tasks_of, visitor
from tests.explore.model.interludes import Interlude
from tests.explore.model.routes import Route
from tests.explore.model.slots import Run, eviction_mistake, moved_at_once, serves_throughout

from swarmnet.api.v1 import types_pb2 as types

_RUNNING: Final = types.TASK_STATE_RUNNING
_STALLED_S: Final = 90.0
"""An eviction waits twice for 30 seconds if the replacements fail."""
_AFTERMATH_S: Final = 1.0
"""How long the requests go on, to meet any balancer that still has an ended task."""


def drain(swarm: Swarm, host: str, interlude: Interlude | None) -> dict[str, int]:
    """Drain a node. When the command returns, its tasks have ended and their replacements run."""
    moving = [name for name, each in swarm.model.services.items() if each.replicas]

    def change() -> None:
        with quorum.stopping_last(swarm, host):
            volumes.vacate(swarm, host, "node", "update", host, "--availability=drain", "--wait")
        staying = [f"{each} still runs" for each in swarm.journal.alive() if each.host == host]
        require_none("drains_are_awaited", [*staying, *_unmoved(swarm, host, moving)])

    return _watch(
        swarm, host, moving, change, lambda e: e.source.host != host or not e.source.owner, interlude
    )


def vacate(swarm: Swarm, host: str, change: Callable[[], None]) -> dict[str, int]:
    """Make a change that drains a worker, and then takes it off all networks."""
    moving = [name for name, each in swarm.model.services.items() if each.replicas and not each.is_pinned]
    return _watch(swarm, host, moving, change, lambda each: host not in (each.source.host, each.via))


def bar(swarm: Swarm, name: str, host: str, command: str) -> dict[str, int]:
    return _watch(swarm, host, [name], lambda: swarm.command(*command.split()), lambda e: e.service == name)


def shut_down(
    swarm: Swarm, host: str, moving: Collection[str], act: Callable[[], None], interlude: Interlude | None
) -> dict[str, int]:
    """Shut a host down. The moves must not wait until it is marked down."""

    def change() -> None:
        act()
        require_none("replaceable_tasks_leave", not_leaving(swarm, host, moving))

    return _watch(swarm, host, moving, change, lambda e: host not in (e.source.host, e.via), interlude)


def not_leaving(swarm: Swarm, host: str, names: Collection[str]) -> list[str]:
    """Describe the services with tasks on the host of which none has a successor yet."""
    here, found = _tasks_on(swarm, host), []
    for name in names:
        tasks = tasks_of(swarm, name)
        slots = {each.slot for each in tasks if each.meta.id in here and each.desired_state <= _RUNNING}
        if slots and not any(
            e.meta.id not in here and e.slot in slots and e.state <= _RUNNING for e in tasks
        ):
            found.append(f"{name} stays on {host}")
    return found


def strand(swarm: Swarm, host: str, others: Sequence[str]) -> None:
    """Evict a task that can run only on this host, and wait until it has ended."""
    requests.await_calm(swarm)
    swarm.command("node", "update", host, "--label-add=stranded=yes")
    test = f"[ $NODE = {host} ]"
    words = [
        "--constraint=node.labels.stranded==yes",
        "--env=NODE={{.Node.Hostname}}",
        "--update-order=start-first",
    ]
    words += (
        f"--health-cmd={test}",
        "--health-interval=2s",
        "host",
        "sh",
        "-c",
        f"{test} && exec sleep infinity",
    )
    with visitor(swarm, "stranded", *words, until=is_running):
        for each in others:
            swarm.command("node", "update", each, "--label-add=stranded=yes")
        swarm.command("node", "update", host, "--label-rm=stranded")

        def staying() -> list[str]:
            return [f"task {e.meta.id} still runs" for e in tasks_of(swarm, "stranded") if is_running(e)]

        waits.until_none(swarm, "evictions_end", staying, _STALLED_S)
    for each in others:
        swarm.command("node", "update", each, "--label-rm=stranded")


def _watch(
    swarm: Swarm,
    host: str,
    moving: Collection[str],
    change: Callable[[], object],
    lasts: Callable[[Route], bool],
    interlude: Interlude | None = None,
) -> dict[str, int]:
    """Make a change that moves these services off the host, under requests from the clients that last."""
    placement, earlier = requests.await_calm(swarm), len(swarm.journal.runs())

    def is_promised(route: Route) -> bool:
        service, hosts = swarm.model.services[route.service], [each.host for each in route.servers]
        is_served = serves_throughout(service, hosts, host, moves=route.service in moving)
        return host in hosts and is_served and lasts(route)

    def unfinished() -> list[str]:
        alive = [each for each in swarm.journal.alive() if each.slot.service in moving]
        missing = sum(swarm.model.services[each].replicas for each in moving) - len(alive)
        found = [f"{each} still runs" for each in alive if each.host == host]
        return [*found, *_unmoved(swarm, host, moving), *[f"{missing} processes are missing"] * (missing > 0)]

    def move() -> None:
        change()
        waits.until_none(swarm, "evictions_end", unfinished)
        time.sleep(_AFTERMATH_S)

    routes = requests.working_routes(swarm, placement, is_promised, interlude)
    answered = requests.none_may_fail(swarm, "evictions_lose_no_request", routes, move, interlude)
    runs = [each for each in swarm.journal.runs()[earlier:] if each.slot.service in moving]
    require_none(
        "evictions_follow_the_update_settings", [e for name in moving for e in _mistakes(swarm, name, runs)]
    )
    return requests.count("requests answered in evictions", answered, interlude) | {
        "evictions judged": len(runs)
    }


def _tasks_on(swarm: Swarm, host: str) -> set[str]:
    return {each.task for each in swarm.journal.runs() if each.host == host}


def _unmoved(swarm: Swarm, host: str, names: Collection[str]) -> Iterator[str]:
    here = _tasks_on(swarm, host)
    for name in names:
        count = sum(is_running(each) and each.meta.id not in here for each in tasks_of(swarm, name))
        if count < swarm.model.services[name].replicas:
            yield f"{name} has only {count} running tasks on the other hosts"


def _mistakes(swarm: Swarm, name: str, runs: Sequence[Run]) -> Iterator[str]:
    service, own = swarm.model.services[name], {each.task: each for each in runs if each.slot.service == name}
    yield from (f"{each} {mistake}" for each in own.values() if (mistake := eviction_mistake(service, each)))
    new = (each for each in tasks_of(swarm, name) if each.meta.id in own)
    starts = [(each.meta.created_at.ToNanoseconds(), each.started_at.ToNanoseconds()) for each in new]
    most = max((sum(created <= at < healthy for created, healthy in starts) for at, _ in starts), default=0)
    if 0 < (share := moved_at_once(service)) < most:
        yield f"{name} started {most} replacements at once"
    if service.parallelism < share <= len(own) and most < share:
        yield f"{name} started only {most} replacements at once, not {share}"
