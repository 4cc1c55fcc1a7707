"""Background writes to a full disk."""

import asyncio

from structlog.testing import capture_logs

from swarmnet.host.aio.background_writer import BackgroundWriter


async def test_each_run_of_failures_is_logged_once() -> None:
    def write(value: str) -> None:
        if value == "large":
            raise OSError("No space left on device")

    writer, others = BackgroundWriter(write, ""), asyncio.all_tasks()
    with capture_logs() as logs:
        for value in ("large", "large", "small", "large", "large"):
            writer.keep(value)
            await asyncio.gather(*asyncio.all_tasks() - others)
    await writer.close()
    assert len(logs) == 2
