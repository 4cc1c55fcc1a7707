"""What a client that waits costs a manager: python -m bench.docker_api [--clients N] [--rounds N]

While `docker service create` waits it asks for the service, its tasks and the nodes, again and again. The
figure is the CPU time that the manager's process takes for that, without what it takes when nobody asks, at
as many rounds a second as there can be on a machine that has nothing else to do.
"""

from __future__ import annotations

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
"""Of the client between two rounds."""
_ROUNDS_A_SECOND: Final = 1 / (_PAUSE_S + 0.2)
"""The gateway's answer about tasks has a pause of its own."""
_MOST_PERCENT: Final = 1.0
_QUESTIONS: Final = (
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
    """CPU time and time, while that is done."""
    before, began = _cpu_s(manager), time.monotonic()
    await work
    return _cpu_s(manager) - before, time.monotonic() - began


async def _wait(docker: Docker, rounds: int) -> None:
    """As a client that waits."""
    async with ClientSession(connector=UnixConnector(str(docker.path))) as session:
        for _ in range(rounds):
            for question in _QUESTIONS:
                async with session.get(f"http://docker{question}", raise_for_status=True) as answer:
                    await answer.read()
            await asyncio.sleep(_PAUSE_S)


async def _measure(clients: int, rounds: int) -> float:
    """Percent of a CPU."""
    with TemporaryDirectory(prefix="docker-api-") as folder:
        async with managers(Path(folder), 1, forked=False) as (manager,):
            await manager.init()
            host = manager.socket.replace("unix:", "unix://")
            async with gateway(Path(folder), host, "docker.sock") as docker:
                for command in _CREATE:
                    await docker.ask(*command.split())
                await _wait(docker, 1)
                idle_cpu_s, idle_s = await _cost(manager, asyncio.sleep(rounds / _ROUNDS_A_SECOND))
                waiting = asyncio.gather(*(_wait(docker, rounds) for _ in range(clients)))
                cpu_s, taken_s = await _cost(manager, waiting)
    own = cpu_s - idle_cpu_s * taken_s / idle_s
    return 100 * own / (clients * rounds) * _ROUNDS_A_SECOND


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=100)
    given = parse(parser, clients=1, rounds=1)
    with reporting("docker-api", smoke=given.smoke) as report:
        found = asyncio.run(_measure(given.clients, given.rounds))
        report.figure("a client that waits", "% of a manager's CPU", [found], _MOST_PERCENT)


if __name__ == "__main__":
    main()
