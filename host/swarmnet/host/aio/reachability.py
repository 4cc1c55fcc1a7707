"""TCP probes that order managers by reachability, or tell whether a host runs.

A host that is powered off or disconnected does not even refuse a connection. Callers therefore try each
address once per round, unresponsive ones last, without waiting for them.
"""

import asyncio
import errno
from collections.abc import AsyncGenerator, Iterable
from enum import StrEnum
from ipaddress import ip_address
from itertools import compress
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport
from swarmnet.host.aio.cancellation import cancel_and_wait

STAGGER_S: Final = 0.25
"""The delay after which, if a probe is still unanswered, the remaining addresses are probed too."""
PROBE_TIMEOUT_S: Final = 3.0
"""The probe timeout. It allows for a lost SYN, which is retransmitted after a second (RFC 6298)."""
_UNREACHABLE: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT, errno.EHOSTDOWN)


class Port(StrEnum):
    """The result of a TCP probe. The value is the text shown to operators."""

    SILENT = "its host does not answer"
    CLOSED = "connection refused"
    WORTH_TRYING = ""
    """The port is open, or failed in a way that a real connection attempt will explain."""


async def probe_addresses(addresses: Iterable[str]) -> AsyncGenerator[tuple[str, Port]]:
    """Probe each host:port once and yield it with the result, unresponsive hosts last.

    Probes run one at a time while hosts respond, and concurrently once one does not. They continue while the
    caller handles a result, so wrap the generator in `aclosing`.
    """
    waiting = list(dict.fromkeys(addresses))
    silent: list[str] = []
    probes: dict[str, asyncio.Task[Port]] = {}
    try:
        while waiting or probes:
            count = len(waiting) if probes or silent else 1
            probes |= {each: asyncio.create_task(_probe(each)) for each in waiting[:count]}
            del waiting[:count]
            limit_s = STAGGER_S if waiting else None
            await asyncio.wait(probes.values(), timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            for address in [each for each, task in probes.items() if task.done()][:1]:
                if (port := probes.pop(address).result()) is Port.SILENT:
                    silent.append(address)
                else:
                    yield address, port
        for address in silent:
            yield address, Port.SILENT
    finally:
        await cancel_and_wait(*probes.values())


async def answering_hosts(addresses: Iterable[str], timeout_s: float) -> set[str]:
    """Return each IP:port whose host accepts or refuses a connection in time. A local error is no answer."""

    async def answers(address: str) -> bool:
        try:
            host, port = hostport.split(address, 0)
            async with asyncio.timeout(timeout_s):
                _, writer = await asyncio.open_connection(str(ip_address(host)), port)
        except (InvalidArgument, ValueError, OSError) as error:
            return isinstance(error, ConnectionRefusedError)
        writer.close()
        return True

    unique = set(addresses)
    return set(compress(unique, await asyncio.gather(*map(answers, unique))))


async def _probe(address: str) -> Port:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*hostport.split(address, 0))
    except InvalidArgument:
        return Port.WORTH_TRYING
    except TimeoutError:
        return Port.SILENT
    except ConnectionRefusedError:
        return Port.CLOSED
    except OSError as error:
        return Port.SILENT if error.errno in _UNREACHABLE else Port.WORTH_TRYING
    writer.close()
    return Port.WORTH_TRYING
