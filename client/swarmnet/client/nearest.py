"""Which of several managers can be reached, for programs without an event loop (with one:
host/reachability.py)."""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport

_ALONE_S: Final = 0.25
_SILENT_S: Final = 3.0


def first_in_reach(addresses: Iterable[str]) -> tuple[str, str]:
    """The first address (host:port) where connections are taken; or an empty one, and why the last has none.

    Each is asked a moment after the one before, or when that has refused: nobody waits for a silent host.
    """
    answers: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()

    def ask(address: str) -> None:
        answers.put((address, _refusal(address)))

    asked, why = 0, ""
    for address in addresses:
        threading.Thread(target=ask, args=(address,), daemon=True).start()
        asked += 1
        with suppress(queue.Empty):
            endpoint, why = answers.get(timeout=_ALONE_S)
            asked -= 1
            if not why:
                return endpoint, ""
    for _ in range(asked):
        endpoint, why = answers.get()
        if not why:
            return endpoint, ""
    return "", why


def _refusal(address: str) -> str:
    """Empty when connections are taken there."""
    try:
        socket.create_connection(hostport.split(address, 0), _SILENT_S).close()
    except InvalidArgument as error:
        return error.message
    except OSError as error:
        return (error.strerror or str(error) or type(error).__name__).lower()
    return ""
