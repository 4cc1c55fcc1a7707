"""Which of several hosts answer at all: a host without power or cable says nothing, not even no.

Whoever looks for a manager goes by rounds: each one once, the silent ones last, and nobody waits for them.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator, Iterable
from enum import StrEnum
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport

ALONE_S: Final = 0.25
"""A host is silent after that: the others need not be troubled before."""
SILENT_S: Final = 3.0
"""One packet may be lost: it is sent again after a second (RFC 6298)."""
_NOBODY: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT, errno.EHOSTDOWN)


class Port(StrEnum):
    """What came of connecting to it, in words for an operator."""

    SILENT = "its host does not answer"
    CLOSED = "connection refused"
    WORTH_TRYING = ""
    """It is open, or who connects there is told what else is wrong."""


async def in_reach(addresses: Iterable[str]) -> AsyncGenerator[tuple[str, Port]]:
    """Each address (host:port) once, and what its host says there.

    One after the other while they answer; once one is silent, all others at once. What is under way goes on
    while the caller deals with one of them. Use it in `aclosing`.
    """
    waiting = list(dict.fromkeys(addresses))
    silent: list[str] = []
    asked: dict[str, asyncio.Task[Port]] = {}
    try:
        while waiting or asked:
            many = len(waiting) if asked or silent else 1
            asked |= {each: asyncio.create_task(_probe(each)) for each in waiting[:many]}
            del waiting[:many]
            limit_s = ALONE_S if waiting else None
            await asyncio.wait(asked.values(), timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            for address in [each for each, task in asked.items() if task.done()][:1]:
                if (port := asked.pop(address).result()) is Port.SILENT:
                    silent.append(address)
                else:
                    yield address, port
        for address in silent:
            yield address, Port.SILENT
    finally:
        for task in asked.values():
            task.cancel()
        await asyncio.gather(*asked.values(), return_exceptions=True)


async def _probe(address: str) -> Port:
    try:
        async with asyncio.timeout(SILENT_S):
            _, writer = await asyncio.open_connection(*hostport.split(address, 0))
    except InvalidArgument:
        return Port.WORTH_TRYING
    except TimeoutError:
        return Port.SILENT
    except ConnectionRefusedError:
        return Port.CLOSED
    except OSError as error:
        return Port.SILENT if error.errno in _NOBODY else Port.WORTH_TRYING
    writer.close()
    return Port.WORTH_TRYING
