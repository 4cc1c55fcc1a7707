"""Checks of connections to an heir: a new task with the fixed address of one that has just ended."""

import random
import socket
import time
from collections.abc import Callable
from typing import Final

from tests.explore.driver import requests, waits
from tests.explore.driver.prober import Probe, Prober, inside
from tests.explore.driver.swarm import Swarm
from tests.explore.model.routes import Route, all_routes
from tests.explore.model.state import TARGET_PORTS, Endpoint, Placement

_INVARIANT: Final = "heirs_keep_their_connections"
_CLEANUP_S: Final = 7.0
"""Longer than a worker waits before it resets the connections to the old task."""
_ATTEMPT_S: Final = 0.5
_GREETING_S: Final = 10.0
_ROUTES: Final = 16


def after_update(swarm: Swarm, name: str) -> int:
    placement = requests.await_calm(swarm)
    return _judge(
        swarm, placement, name, "", lambda: swarm.command("service", "update", "-d", "--force", name)
    )


def after_loss(swarm: Swarm, name: str, host: str) -> int:
    if swarm.placement.of(name)[0].host != host:
        return 0
    return _judge(swarm, swarm.placement, name, host, lambda: None)


def _judge(swarm: Swarm, placement: Placement, name: str, lost: str, replace: Callable[[], object]) -> int:
    """Connect to the heir as early as possible, and return the number of connections that have lasted."""
    routes = [
        each
        for each in all_routes(swarm.model, placement)
        if each.service == name != each.source.owner and each.protocol == "tcp"
        if each.verdict(swarm.model).passes and not (lost and lost in (each.source.host, each.via))
    ]
    if not routes:
        return 0
    replace()
    opened = _connect_early(swarm, placement.of(name)[0], random.sample(routes, min(len(routes), _ROUTES)))
    (heir,) = swarm.locate({each.reply.split()[0] for each in opened}).of(name)
    # The server speaks first: a client's packet would restore a deleted entry, as there is only one backend.
    with inside(heir.namespace), socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(b"greet", ("127.0.0.1", TARGET_PORTS[0]))

    def cut() -> list[str]:
        return [f"{e.target}, open to {heir}: gets no data" for e in opened if not _is_greeted(e.sock)]

    waits.until_none(swarm, _INVARIANT, cut, _GREETING_S)
    for each in opened:
        each.close()
    return len(opened)


def _connect_early(swarm: Swarm, old: Endpoint, routes: list[Route]) -> list[Probe]:
    """Try each route until it reaches the heir, and return when the cleanups for the old task are past."""
    prober, opened = Prober(), list[Probe]()

    def pending() -> list[str]:
        for probe in prober.exchange(Probe(each, _ATTEMPT_S, keep_open=True) for each in list(routes)):
            if probe.reply and not probe.reply.startswith(f"{old.id} "):
                opened.append(probe)
                routes.remove(probe.target)
            else:
                probe.close()
        if not opened:
            return [f"no client reaches a successor of {old}"]
        return ["a late cleanup may still come"] * (time.monotonic() < opened[0].finished_at + _CLEANUP_S)

    waits.until_none(swarm, _INVARIANT, pending, waits.LIMIT_S + _CLEANUP_S)
    return opened


def _is_greeted(sock: socket.socket) -> bool:
    try:
        return bool(sock.recv(1, socket.MSG_PEEK))
    except OSError:
        return False
