"""Sockets in which tasks' questions for names wait while the worker is started again.

systemd holds them meanwhile. What was asked is answered by the next worker at once, and not only when the
task asks again, which takes the C library 5 s. Started by anybody else, a worker opens new ones.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Final, ParamSpec

import structlog

from swarmnet.host.daemon import systemd
from swarmnet.worker.network.dns.resolver import Inside, Sockets

log = structlog.get_logger()

P = ParamSpec("P")
_PREFIX: Final = "names-"
_KINDS: Final = (socket.SOCK_DGRAM, socket.SOCK_STREAM)


class QuerySockets:
    """`inside` calls something in a task's namespace. OSError if there is none."""

    def __init__(self, inside: Inside) -> None:
        self._inside = inside
        held = systemd.inherited_descriptors(os.environ)
        mine = {name.removeprefix(_PREFIX): held[name] for name in held if name.startswith(_PREFIX)}
        self._entrusted = set(mine)
        self._waiting = {task_id: pair for task_id in mine if (pair := _adopted(mine[task_id]))}

    async def sockets(self, task_id: str, listen: Callable[[], Sockets]) -> Sockets:
        """The sockets that the last worker listened at, else new ones."""
        if (waiting := self._waiting.pop(task_id, None)) is not None:
            return waiting
        if task_id in self._entrusted:  # else their port is taken
            _tell(systemd.remove_descriptors, _PREFIX + task_id)
        sockets = await self._inside(task_id, listen)
        self._entrusted.add(task_id)
        _tell(systemd.store_descriptors, _PREFIX + task_id, [each.fileno() for each in sockets])
        return sockets

    def keep_only(self, task_ids: Collection[str]) -> None:
        """The others ask no more. A socket that is held keeps its namespace."""
        for gone in self._entrusted - set(task_ids):
            for each in self._waiting.pop(gone, ()):
                each.close()
            self._entrusted.discard(gone)
            _tell(systemd.remove_descriptors, _PREFIX + gone)


def _adopted(descriptors: Iterable[int]) -> Sockets | None:
    """UDP first, as `Sockets` has it. None unless both are there: who holds them takes only so many."""
    sockets = {each.type: each for each in (socket.socket(fileno=number) for number in descriptors)}
    for sock in sockets.values():
        sock.setblocking(False)
    if len(sockets) == len(_KINDS):
        udp, tcp = (sockets[kind] for kind in _KINDS)
        return udp, tcp
    for sock in sockets.values():
        sock.close()
    return None


def _tell(what: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
    """A worker without this is as good, but for its restarts."""
    try:
        what(*args, **kwargs)
    except OSError as error:
        log.warning("sockets not entrusted to the supervisor", error=str(error))
