"""Benchmark of the manager CPU time that a polling docker client costs.

    python -m bench.docker_api [--clients N] [--rounds N]

While `docker service create` waits, it polls the service, its tasks and the nodes. The figure is the
manager's CPU time for these requests, minus its idle CPU time, scaled to the polling rate on an idle machine.
"""

import asyncio
import os
import time
from collections.abc import Awaitable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from aiohttp import ClientSession, UnixConnector
from bench.report import new_parser, parse, reporting
from tests.e2e.manager_process import Manager, managers
from tests.tools.client import Docker, gateway

_PAUSE_S: Final = 0.2
"""The client's pause between two rounds."""
_ROUNDS_A_SECOND: Final = 1 / (_PAUSE_S + 0.2)
"""The highest polling rate. The gateway delays its task list by another 0.2 s."""
_MAX_PERCENT: Final = 1.0
_REQUESTS: Final = (
    "/v1.41/services/web?insertDefaults=false",
    '/v1.41/tasks?filters={"_up-to-date":{"true":true},"service":{"web":true}}',
    "/v1.41/nodes",
)
_CREATE: Final = (
    "network create --driver overlay net",
    "service create -d --name web --replicas 10 --network net host sleep 9",
)


def _cpu_s(manager: Manager) -> float:
    assert manager.process is not None
    fields = Path(f"/proc/{manager.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def _cost(manager: Manager, work: Awaitable[object]) -> tuple[float, float]:
    """Await `work`, and return the manager's CPU time and the elapsed time in seconds."""
    before, began = _cpu_s(manager), time.monotonic()
    await work
    return _cpu_s(manager) - before, time.monotonic() - began


async def _poll(docker: Docker, rounds: int) -> None:
    """Poll as `docker service create` does while it waits."""
    async with ClientSession(connector=UnixConnector(str(docker.path))) as session:
        for _ in range(rounds):
            for path in _REQUESTS:
                async with session.get(f"http://docker{path}", raise_for_status=True) as response:
                    await response.read()
            await asyncio.sleep(_PAUSE_S)


async def _measure(clients: int, rounds: int) -> float:
    """Return the cost of one polling client, in percent of a CPU."""
    with TemporaryDirectory(prefix="docker-api-") as folder:
        async with managers(Path(folder), 1, forked=False) as (manager,):
            await manager.init()
            host = manager.socket.replace("unix:", "unix://")
            async with gateway(Path(folder), host, "docker.sock") as docker:
                for command in _CREATE:
                    await docker.ask(*command.split())
                await _poll(docker, 1)
                idle_cpu_s, idle_s = await _cost(manager, asyncio.sleep(rounds / _ROUNDS_A_SECOND))
                waiting = asyncio.gather(*(_poll(docker, rounds) for _ in range(clients)))
                cpu_s, taken_s = await _cost(manager, waiting)
    own = cpu_s - idle_cpu_s * taken_s / idle_s
    return 100 * own / (clients * rounds) * _ROUNDS_A_SECOND


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=100)
    options = parse(parser, clients=1, rounds=1)
    with reporting("docker-api", smoke=options.smoke) as report:
        percent = asyncio.run(_measure(options.clients, options.rounds))
        report.figure("a client that waits", "% of a manager's CPU", [percent], _MAX_PERCENT)


if __name__ == "__main__":
    main()
