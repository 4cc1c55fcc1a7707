"""The Unix socket on which `swarmnet-worker --stop-tasks` asks the running worker to prepare a host shutdown.

The command sends a line that identifies its state directory, so it cannot affect another worker. The worker
sends a byte periodically to show that it does not hang, and closes the connection when the tasks may stop.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any, Final

import structlog

from swarmnet.host.aio.jobs import Jobs

log = structlog.get_logger()

SILENCE_TIMEOUT_S: Final = 5.0
"""A worker that sends nothing for this long hangs."""
_KEEPALIVE_S: Final = 0.5
_SOCKET: Final = "stop.sock"


@asynccontextmanager
async def serving_shutdown(
    run_dir: Path, state_dir: Path, prepare: Callable[[], Coroutine[Any, Any, None]]
) -> AsyncIterator[None]:
    """Run `prepare`, which must end in bounded time, for each request while the context lasts."""
    path, expected, jobs = run_dir / _SOCKET, _request(state_dir), Jobs()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError):
            if await reader.readline() != expected:
                return
            job = jobs.start(prepare())
            while not job.done():
                writer.write(b".")
                await writer.drain()
                await asyncio.wait([job], timeout=_KEEPALIVE_S)

    server = await asyncio.start_unix_server(lambda *streams: jobs.start(answer(*streams)), path)
    try:
        path.chmod(0o600)
        yield
    finally:
        server.close()
        path.unlink(missing_ok=True)
        await jobs.cancel()


async def ask_worker(run_dir: Path, state_dir: Path) -> None:
    """Wait until the worker has prepared the shutdown. Return early if there is none, or it hangs or dies."""
    try:
        reader, writer = await asyncio.open_unix_connection(run_dir / _SOCKET)
        with closing(writer):
            writer.write(_request(state_dir))
            while await asyncio.wait_for(reader.read(1), SILENCE_TIMEOUT_S):
                pass
    except OSError as error:
        if await asyncio.to_thread(state_dir.exists):  # a manager-only host has no worker state
            log.warning("no worker withdraws the tasks before they stop", error=str(error) or "no answer")


def _request(state_dir: Path) -> bytes:
    status = state_dir.stat()
    return b"%d:%d\n" % (status.st_dev, status.st_ino)
