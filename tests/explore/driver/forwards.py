"""Connections through `swarmnet port-forward`."""

import subprocess
from typing import Final

from tests.explore.driver import requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.model.routes import Route
from tests.explore.model.state import TARGET_PORTS, Endpoint

_PORT: Final = 8098
_CONNECTIONS: Final = 4
_PROMISE: Final = "forwards_reach_a_current_task"


def forward_across_update(swarm: Swarm, name: str) -> int:
    """Use one forward before and after all tasks are replaced, and return the number of connections."""
    host = swarm.model.serving_manager()
    source = Endpoint(host, host, "", host, {}, swarm.lab.network_namespace(swarm.lab.host(host), ""))
    argv = ["swarmnet", "port-forward", name, f"{_PORT}:{TARGET_PORTS[0]}"]
    tasks = requests.await_calm(swarm).of(name)

    def wrong_listeners() -> list[str]:
        found = {each.split()[3] for each in swarm.shell(host, f"ss -Htln sport = {_PORT}").splitlines()}
        return [f"it listens on {found}"] * (found - {f"[::1]:{_PORT}"} != {f"127.0.0.1:{_PORT}"})

    with swarm.lab.popen(host, argv, stdout=subprocess.DEVNULL) as process:
        try:
            waits.until_none(swarm, _PROMISE, wrong_listeners)
            _connect(swarm, source, tasks)
            swarm.command("service", "update", "-d", name, "--force")
            _connect(swarm, source, swarm.settle().of(name))
        finally:
            process.kill()
    return 2 * _CONNECTIONS


def _connect(swarm: Swarm, source: Endpoint, tasks: tuple[Endpoint, ...]) -> None:
    route = Route(source=source, address="127.0.0.1", port=_PORT, protocol="tcp", servers=tasks)
    probes = Prober().exchange(Probe(route, swarm.limit_s(5)) for _ in range(_CONNECTIONS))
    right = tuple(f"{each.id} {TARGET_PORTS[0]} " for each in tasks)
    replies = (each.reply or each.error for each in probes)
    require_none(
        _PROMISE, [f"{each} instead of one of {right}" for each in replies if not each.startswith(right)]
    )
