"""Rows of bench/size for commands whose responses grow with the swarm."""

import asyncio
import os
import pty
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from bench.keys.measure import MeteredManager, watch_lag
from bench.report import Report, Target
from bench.size.state import Shape
from bench.size.swarm import Swarms

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
_RUNS: Final = 5
_TARGET_S: Final = 2.0
_MAX_BUSY_MS: Final = 50.0
_TIMEOUT_S: Final = 60.0


async def encryption(report: Report, swarms: Swarms) -> None:
    """Measure `encryption status` and the dashboard on many networks, each with one service."""
    shape = swarms.scaled(Shape(100, networks=300, services=300, replicas=40))
    what = f"{shape.networks} encrypted networks on {min(shape.replicas, shape.workers)} nodes each"
    runs = 1 if report.smoke else _RUNS
    async with swarms.running(shape) as swarm:
        leader = await swarm.leader()
        # Warm up the workers' cached responses and the page cache.
        await _time_command(report, leader, "encryption status")
        lags: list[tuple[float, float]] = []
        watching = asyncio.create_task(watch_lag(leader, lags))
        took = [await _time_command(report, leader, "encryption status") for _ in range(runs)]
        report.figure(f"encryption status, {what}", "s", took, _TARGET_S)
        shown = [await _time_dashboard(report, leader) for _ in range(runs)]
        report.figure(f"the dashboard's data, {what}", "s", shown, _TARGET_S)
        watching.cancel()
        lags.append(await leader.lag_s())
        busy_ms = [1000 * busy for _, busy in lags]
        case = "the leader's event loop held up by its own work meanwhile"
        report.figure(case, "ms", busy_ms, Target(_MAX_BUSY_MS, of="max"))


def _environment(manager: MeteredManager) -> dict[str, str]:
    return {**os.environ, "SWARMNET_RUN_DIR": str(manager.folder / "run")}


async def _time_command(report: Report, manager: MeteredManager, command: str) -> float:
    """Return the seconds that a command takes on a terminal, or the timeout if it fails."""
    started = time.monotonic()
    status = await asyncio.to_thread(_run_on_terminal, (SWARMNET, *command.split()), _environment(manager))
    if status:
        report.fail(f"`swarmnet {command}` ended with status {status}")
    return _TIMEOUT_S if status else time.monotonic() - started


def _run_on_terminal(argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command on a pseudo-terminal, discard its output, and return its exit status."""
    master, terminal = pty.openpty()
    process = subprocess.Popen(argv, stdout=terminal, env=environment)
    os.close(terminal)
    with suppress(OSError):  # raised when the command closes the terminal
        while os.read(master, 1 << 16):
            pass
    os.close(master)
    return process.wait()


@asynccontextmanager
async def _dashboard(manager: MeteredManager) -> AsyncIterator[tuple[int, str]]:
    """Start the dashboard, and yield its port and token."""
    process = await asyncio.create_subprocess_exec(
        SWARMNET, "dashboard", "--port", "0", env=_environment(manager), stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        address, _, token = (await process.stdout.readline()).decode().strip().partition("#")
        yield int(address.rstrip("/").rpartition(":")[2]), token
    finally:
        process.kill()
        await process.wait()


async def _time_dashboard(report: Report, manager: MeteredManager) -> float:
    """Return the seconds from the dashboard's first request until it has the state of every tunnel."""
    async with _dashboard(manager) as (port, token):
        started = time.monotonic()
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 28)
        headers = f"Host: localhost:{port}\r\nAuthorization: Bearer {token}"
        writer.write(f"GET /stream HTTP/1.0\r\n{headers}\r\n\r\n".encode())
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                async for raw in reader:
                    if (
                        raw.startswith(b"data: [")
                        and b'"epoch"' in raw
                        and b'"state":"ok"' in raw
                        and b"unknown" not in raw
                    ):
                        return time.monotonic() - started
        except TimeoutError:
            pass
        finally:
            writer.close()
    report.fail("the dashboard never showed the state of every tunnel")
    return _TIMEOUT_S
