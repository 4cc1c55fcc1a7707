"""Checks of open TCP connections, through virtual IPs and published ports, to tasks that go away."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from tests.explore.driver import absences, requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.traffic import Connection
from tests.explore.model.routes import Route, all_routes
from tests.explore.model.state import Endpoint, Placement

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_ENDS_S: Final = 30.0
_KEPT_S: Final = 7.0
"""Longer than a worker waits before a reset. A task that is marked to linger serves for that long."""
_ROUTES: Final = 8
"""The sample of virtual IPs, and that of published ports."""


def _connect(swarm: Swarm, placement: Placement, fits: Callable[[Route, Endpoint], bool]) -> list[Connection]:
    """Return the connections that balancers happened to give to a fitting server."""
    routes = [
        each
        for each in all_routes(swarm.model, placement)
        if each.service and each.protocol == "tcp" and each.verdict(swarm.model).passes
        if any(fits(each, one) for one in each.preferred(swarm.model))
    ]
    random.shuffle(routes)
    chosen = [e for e in routes if e.via][:_ROUTES] + [e for e in routes if not e.via][:_ROUTES]
    connections = []
    for probe in Prober().exchange(Probe(each, swarm.limit_s(5), keep_open=True) for each in chosen * 6):
        server = next((e for e in probe.target.servers if (probe.reply or "").startswith(f"{e.id} ")), None)
        if server and fits(probe.target, server):
            connections.append(Connection(probe.target, server, probe.sock, is_busy=True))
        else:
            probe.close()
    return connections


def hold(swarm: Swarm, host: str) -> None:
    def fits(route: Route, server: Endpoint) -> bool:
        return server.host == host and host not in (route.source.host, route.via)

    swarm.held = _connect(swarm, swarm.placement, fits)


def release(swarm: Swarm) -> None:
    while swarm.held:
        swarm.held.pop().sock.close()


def _poke(connection: Connection) -> None:
    """Send a byte, and record the error if the connection has ended."""
    try:
        with suppress(BlockingIOError):
            connection.sock.send(b".")
            connection.error = "" if connection.sock.recv(9999) else "closed"
    except OSError as error:
        connection.error = error.strerror


def judge(swarm: Swarm, host: str) -> dict[str, int]:
    """Wait for the replacements. Connections to retired tasks must then end, and the others must stay."""
    absences.await_silence(swarm, {host})
    replaced, kept_until = swarm.model.replaceable(host), time.monotonic() + _KEPT_S

    def problems() -> Iterator[str]:
        for each in (each for each in swarm.held if not each.error):
            _poke(each)
        tasks = swarm.api.ListTasks(control.ListTasksRequest()).tasks
        current = {each.meta.id: each for each in tasks if each.state <= types.TASK_STATE_RUNNING}
        in_use = {one.address.split("/")[0] for each in current.values() for one in each.attachments}
        for each in swarm.held:
            server, what = each.server, f"{each.route}, open to {each.server}"
            if server.id in current:
                broken = [f"{what}: {each.error}"] * bool(each.error)
                require_none("unreachable_tasks_keep_their_connections", broken)
                yield from [f"{server} is not retired"] * (server.owner in replaced)
            # The manual promises no reset once another task has the address.
            elif in_use.isdisjoint(server.addresses.get(each.route.network, server.ingress_addresses)):
                yield from [f"{what}: still open"] * (not each.error)
        yield from ["a wrong reset may still come"] * (time.monotonic() < kept_until)

    waits.until_none(swarm, "connections_to_retired_tasks_end", lambda: list(problems()), _ENDS_S)
    ended = sum(bool(each.error) for each in swarm.held)
    kept = sum(not each.error and each.server.owner not in replaced for each in swarm.held)
    release(swarm)
    return {"connections to retired tasks ended": ended, "connections kept by unreachable tasks": kept}


def drain(swarm: Swarm, name: str) -> int:
    """Replace the service's tasks, and return the number of connections that a lingering one has kept."""
    placement, invariant = requests.await_calm(swarm), "draining_tasks_keep_their_connections"
    task, prober = random.choice(placement.of(name)), Prober()
    connections = _connect(swarm, placement, lambda route, e: e is task and route.source.owner != name)
    swarm.journal.mark_lingering(task.id)
    unsignalled_at = time.monotonic()
    swarm.command("service", "update", "-d", "--force", name)

    def serving() -> list[str]:
        nonlocal unsignalled_at
        probes = prober.exchange(each.probe(swarm.limit_s(5)) for each in connections)
        ordinary = (each.sent_at for each in probes if each.reply and " stopping " not in each.reply)
        unsignalled_at = max(ordinary, default=unsignalled_at)
        until = unsignalled_at + _KEPT_S
        lost = (each for each in probes if not each.reply and each.result().finished < until)
        require_none(invariant, [f"{each.target}, open to {task}: {each.error}" for each in lost])
        return [f"{task} has not stopped"] * (bool(probes) and time.monotonic() < until)

    waits.until_none(swarm, invariant, serving)
    for each in connections:
        each.sock.close()
    return len(connections)
