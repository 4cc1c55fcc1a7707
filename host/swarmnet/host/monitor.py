"""What this process logs, for whoever listens at its socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from functools import partial

from swarmnet.host import logs


async def log_lines(*, follow: bool) -> AsyncGenerator[str]:
    """Yield this process's recent log lines. With `follow`, keep yielding new ones."""
    logged = asyncio.Event()
    with logs.listening(partial(asyncio.get_running_loop().call_soon_threadsafe, logged.set)) as lines:
        while True:
            while lines:
                yield lines.popleft()
            if not follow:
                return
            logged.clear()
            await logged.wait()
