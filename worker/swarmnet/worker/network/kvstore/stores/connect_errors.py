"""Why a store cannot be reached: its clients do not always say that a certificate was refused."""

from __future__ import annotations

import asyncio
import os
import ssl

from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores.address import PORTS, StoreAddress


async def connect_error(address: StoreAddress, greeting: bytes, within_s: float) -> str:
    """A server's reason if none of them answers that greeting; empty as soon as one does."""
    asked = [asyncio.create_task(_refusal(address, each, greeting, within_s)) for each in address.servers]
    reason = ""
    try:
        for each in asyncio.as_completed(asked):
            if not (reason := await each):
                break
        return reason
    finally:
        for task in asked:
            task.cancel()


async def _refusal(address: StoreAddress, place: str, greeting: bytes, within_s: float) -> str:
    try:
        async with asyncio.timeout(within_s):
            await _greet(address, place, greeting)
    except TimeoutError:
        return f"no answer within {within_s:g} s"
    except asyncio.IncompleteReadError:
        return "it closes the connection"
    except OSError as error:
        known = error.errno if not isinstance(error, ssl.SSLError) else None
        return os.strerror(known) if known is not None and known > 0 else str(error)
    return ""


async def _greet(address: StoreAddress, place: str, greeting: bytes) -> None:
    """Waits for an answer: the store may refuse our certificate after a handshake that was complete here."""
    tls = address.tls.context() if address.tls is not None else None
    reader, writer = await asyncio.open_connection(*hostport.split(place, PORTS[address.kind]), ssl=tls)
    try:
        writer.write(greeting)
        await reader.readexactly(1)
    finally:
        writer.transport.abort()
