"""Registry requests in subprocesses, which can be cancelled and keep HTTP libraries out of the daemons."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import settings

_RESOLVE_TIMEOUT_S: Final = 8.0
"""The time limit for looking up a tag. It is below the default timeout of API clients."""
_START_TIMEOUT_S: Final = 60.0
"""The time limit for the subprocess to start, which on a slow host must not count against the registry."""
_MAX_REASON_CHARS: Final = 500


async def resolve(image: str, auth: RegistryAuth) -> str:
    """Return the digest that an image's tag has in its registry. Raise FailedPrecondition on any failure."""
    timeout, now = asyncio.timeout(_START_TIMEOUT_S), asyncio.get_running_loop().time
    try:
        async with timeout:
            return await run(
                ["swarmnet.host.registry.client"],
                image,
                auth,
                lambda _: timeout.reschedule(now() + _RESOLVE_TIMEOUT_S),
            )
    except TimeoutError:
        server = settings.server_of(image)
        raise FailedPrecondition(f"{server} did not answer within {_RESOLVE_TIMEOUT_S:g} s") from None


async def run(
    command: Sequence[str], image: str, auth: RegistryAuth, on_line: Callable[[str], None] = lambda _: None
) -> str:
    """Run a module that calls `client.serve`, and return its last line of output, or raise
    FailedPrecondition. `command` is the module's name and its arguments.
    """
    settings.server_of(image)  # refuse a forbidden registry without starting a process
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", *command, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT
    )
    assert process.stdin is not None
    assert process.stdout is not None
    last = ""
    try:
        credentials = {field.name: value for field, value in auth.ListFields()}
        process.stdin.write(json.dumps([image, credentials]).encode())
        process.stdin.close()
        async for line in process.stdout:
            on_line(last := line.decode(errors="replace").strip())
        if status := await process.wait():
            reason = last if status > 0 else f"the download was killed by signal {-status}"
            raise FailedPrecondition(reason[:_MAX_REASON_CHARS])
        return last
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
