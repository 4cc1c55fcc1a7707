"""DNS sockets that survive a worker restart in systemd's file descriptor store.

Queries wait in the sockets and the next worker answers them immediately; otherwise the C library would retry
only after 5 s. Without systemd, each worker opens new sockets.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Final, ParamSpec

import structlog

from swarmnet.host.daemon import systemd
from swarmnet.worker.network.dns.resolver import OpenSockets
from swarmnet.worker.network.dns.server import Sockets

log = structlog.get_logger()

P = ParamSpec("P")
_PREFIX: Final = "names-"
_KINDS: Final = (socket.SOCK_DGRAM, socket.SOCK_STREAM)


class QuerySockets:
    """Provides each sandbox's DNS sockets. `run_in_sandbox` calls a function in a sandbox's namespace."""

    def __init__(self, run_in_sandbox: OpenSockets) -> None:
        self._run_in_sandbox = run_in_sandbox
        held = systemd.inherited_descriptors(os.environ)
        mine = {name.removeprefix(_PREFIX): held[name] for name in held if name.startswith(_PREFIX)}
        self._stored = set(mine)
        self._inherited = {sandbox_id: pair for sandbox_id in mine if (pair := _adopt(mine[sandbox_id]))}

    async def sockets(self, sandbox_id: str, listen: Callable[[], Sockets]) -> Sockets:
        """Return the sockets inherited from the previous worker, or open new ones with `listen`."""
        if (inherited := self._inherited.pop(sandbox_id, None)) is not None:
            return inherited
        if sandbox_id in self._stored:  # a stored socket would still occupy the port
            _notify_systemd(systemd.remove_descriptors, _PREFIX + sandbox_id)
        sockets = await self._run_in_sandbox(sandbox_id, listen)
        self._stored.add(sandbox_id)
        _notify_systemd(systemd.store_descriptors, _PREFIX + sandbox_id, [each.fileno() for each in sockets])
        return sockets

    def keep_only(self, sandbox_ids: Collection[str]) -> None:
        """Release the sockets of all other sandboxes, because an open socket keeps its namespace alive."""
        for gone in self._stored - set(sandbox_ids):
            for each in self._inherited.pop(gone, ()):
                each.close()
            self._stored.discard(gone)
            _notify_systemd(systemd.remove_descriptors, _PREFIX + gone)


def _adopt(descriptors: Iterable[int]) -> Sockets | None:
    """Wrap a sandbox's UDP and TCP DNS sockets inherited from systemd. Return None unless it kept both."""
    sockets = {each.type: each for each in (socket.socket(fileno=number) for number in descriptors)}
    for sock in sockets.values():
        sock.setblocking(False)
    if len(sockets) == len(_KINDS):
        udp, tcp = (sockets[kind] for kind in _KINDS)
        return udp, tcp
    for sock in sockets.values():
        sock.close()
    return None


def _notify_systemd(call: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
    """Call systemd, only logging a failure: it affects nothing but DNS latency during a restart."""
    try:
        call(*args, **kwargs)
    except OSError as error:
        log.warning("failed to update systemd's file descriptor store", error=str(error))
