"""Blocking search for a reachable manager. host/aio/reachability.py is the asyncio equivalent."""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport

_STAGGER_S: Final = 0.25
_CONNECT_TIMEOUT_S: Final = 3.0


def first_reachable(addresses: Iterable[str]) -> tuple[str, str]:
    """Return (address, "") for the first host:port that accepts a TCP connection, or ("", last error).

    Each attempt starts shortly after the previous one, or as soon as that one fails, so an unresponsive host
    does not delay the others.
    """
    results: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()

    def probe(address: str) -> None:
        results.put((address, _connect_error(address)))

    pending, reason = 0, ""
    for address in addresses:
        threading.Thread(target=probe, args=(address,), daemon=True).start()
        pending += 1
        with suppress(queue.Empty):
            endpoint, reason = results.get(timeout=_STAGGER_S)
            pending -= 1
            if not reason:
                return endpoint, ""
    for _ in range(pending):
        endpoint, reason = results.get()
        if not reason:
            return endpoint, ""
    return "", reason


def _connect_error(address: str) -> str:
    """Try a TCP connection to the address. Return the error text, or an empty string on success."""
    try:
        socket.create_connection(hostport.split(address, 0), _CONNECT_TIMEOUT_S).close()
    except InvalidArgument as error:
        return error.message
    except OSError as error:
        return (error.strerror or str(error) or type(error).__name__).lower()
    return ""


# Names from earlier releases, kept for compatibility.
first_in_reach = first_reachable
