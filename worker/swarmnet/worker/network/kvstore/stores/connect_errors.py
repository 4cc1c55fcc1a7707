"""Diagnosis of connection failures, because store clients do not always report a rejected certificate."""

from __future__ import annotations

import asyncio
import os
import ssl

from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores.address import PORTS, StoreAddress


async def connect_error(address: StoreAddress, greeting: bytes, within_s: float) -> str:
    """Send `greeting` to every server. Return an empty string once one replies, else one's error."""
    probes = [asyncio.create_task(_probe(address, each, greeting, within_s)) for each in address.servers]
    reason = ""
    try:
        for each in asyncio.as_completed(probes):
            if not (reason := await each):
                break
        return reason
    finally:
        for task in probes:
            task.cancel()


async def _probe(address: StoreAddress, server: str, greeting: bytes, within_s: float) -> str:
    try:
        async with asyncio.timeout(within_s):
            await _greet(address, server, greeting)
    except TimeoutError:
        return f"no answer within {within_s:g} s"
    except asyncio.IncompleteReadError:
        return "the server closed the connection"
    except OSError as error:
        known = error.errno if not isinstance(error, ssl.SSLError) else None
        return os.strerror(known) if known is not None and known > 0 else str(error)
    return ""


async def _greet(address: StoreAddress, server: str, greeting: bytes) -> None:
    """Send the greeting and await a reply: a server may reject the client certificate after the handshake."""
    tls = address.tls.context() if address.tls is not None else None
    reader, writer = await asyncio.open_connection(*hostport.split(server, PORTS[address.kind]), ssl=tls)
    try:
        writer.write(greeting)
        await reader.readexactly(1)
    finally:
        writer.transport.abort()
