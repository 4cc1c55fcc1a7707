"""Registry requests in subprocesses, which can be cancelled and keep HTTP libraries out of the daemons."""

import asyncio
import json
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.failure_advice import login_advice
from swarmnet.host.registry import settings
from swarmnet.host.registry.proxies import proxy_for, with_proxy
from swarmnet.host.runtime.interpreter import PYTHON
from swarmnet.host.system import disk
from swarmnet.host.system.oom import remove_oom_protection

_RESOLVE_TIMEOUT_S: Final = 8.0
"""The time limit for looking up a tag. It is below the default timeout of API clients."""
_START_TIMEOUT_S: Final = 60.0
"""The time limit for the subprocess to start, which on a slow host must not count against the registry."""
_MAX_REASON_CHARS: Final = 500
_AFTER_DENIED_LOOKUP: Final = "Log in with `docker login`, and repeat the command with --with-registry-auth"
_AFTER_DENIED_PULL: Final = login_advice("SERVICE")
"""It cannot name the service, because all services with these credentials share the pull."""


class RegistryDown(FailedPrecondition):
    """The registry is unreachable, failing or at its rate limit."""

    retry_after_s = 0.0


@dataclass(frozen=True, slots=True)
class Resolved:
    """An image's digest, and its platforms, such as linux/amd64, if they are known."""

    digest: str
    platforms: tuple[str, ...] = ()


async def resolve(image: str, auth: RegistryAuth, known: Collection[str] = ()) -> Resolved:
    """Look up an image in its registry. Raise RegistryDown, or FailedPrecondition for other failures.

    The platforms cost a request that counts against rate limits. They are left out if that fails, or if the
    digest is in `known`.
    """
    timeout, now = asyncio.timeout(_START_TIMEOUT_S), asyncio.get_running_loop().time
    found: list[Resolved] = []

    def on_line(line: str) -> None:
        match line.split():
            case ["started"]:
                timeout.reschedule(now() + _RESOLVE_TIMEOUT_S)
            case ["found", digest, *platforms]:
                found.append(Resolved(digest, tuple(platforms)))

    try:
        async with timeout:
            await run(["swarmnet.host.registry.client", *known], image, auth, on_line, _AFTER_DENIED_LOOKUP)
    except TimeoutError:
        if not found:
            servers = " and ".join(_route_to(server) for server, _ in settings.sources_of(image))
            raise RegistryDown(f"{servers} did not answer within {_RESOLVE_TIMEOUT_S:g} s") from None
    except FailedPrecondition:
        if not found:
            raise
    return found[-1]


def _route_to(server: str) -> str:
    proxy = None
    with suppress(ValueError):  # a mirror's address may be malformed
        proxy = proxy_for(f"https://{server}")
        if proxy is None and settings.allows_http(server):
            proxy = proxy_for(f"http://{server}")
    return with_proxy(server, proxy)


async def run(
    command: Sequence[str],
    image: str,
    auth: RegistryAuth,
    on_line: Callable[[str], None] = lambda _: None,
    if_denied: str = _AFTER_DENIED_PULL,
) -> str:
    """Run a module that calls `client.serve`, and return its last line of output, or raise
    FailedPrecondition. `command` is the module's name and its arguments. The error ends with the advice
    `if_denied` if the credentials were refused.
    """
    settings.sources_of(image)  # refuse a forbidden registry without starting a process
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *PYTHON, "-P", "-m", *command, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT
    )
    remove_oom_protection(process.pid)
    assert process.stdin is not None
    assert process.stdout is not None
    last = advice = ""
    try:
        credentials = {field.name: value for field, value in auth.ListFields()}
        process.stdin.write(json.dumps([image, credentials]).encode())
        process.stdin.close()
        async for line in process.stdout:
            on_line(last := line.decode(errors="replace").strip())
            if last == "denied":
                advice = f". {if_denied}"
        last = "".join(filter(str.isprintable, last))  # an error may quote a manifest
        if (status := await process.wait()) == os.EX_TEMPFAIL:
            seconds, _, reason = last.partition(" ")
            down = RegistryDown(reason[:_MAX_REASON_CHARS] + advice)
            down.retry_after_s = float(seconds)
            raise down
        if status:
            reason = last if status > 0 else f"the download was killed by signal {-status}"
            cause = disk.NoSpace() if status == disk.EXIT_FULL else None
            raise FailedPrecondition(reason[:_MAX_REASON_CHARS] + advice) from cause
        return last
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
