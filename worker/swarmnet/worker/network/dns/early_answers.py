"""Answers from the saved DNS views while the worker starts. This module must import no large library.

A thread reads the UDP sockets that systemd has kept, until each sandbox's server takes over. It forwards
nothing, because egress rules must see such answers first: it holds those queries for the server. TCP
connections wait in the listen queue.
"""

import os
import select
import socket
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from random import shuffle
from typing import Final, TypeAlias

from swarmnet.core.network.dns.messages import InvalidQuery, Query, find_records
from swarmnet.core.network.dns.names import View
from swarmnet.host.daemon import systemd
from swarmnet.worker.network.dns import saved_views

Sockets: TypeAlias = tuple[socket.socket, socket.socket]
"""A UDP socket and a listening TCP socket."""
Held: TypeAlias = list[tuple[bytes, tuple[str, int]]]
"""Unanswered queries, with their clients' addresses."""

STORE_PREFIX: Final = "names-"
MAX_QUERY_BYTES: Final = 1232
MAX_HELD: Final = 1024
"""Beyond this, a sandbox's queries wait in its socket."""
_KINDS: Final = (socket.SOCK_DGRAM, socket.SOCK_STREAM)
_EXIT_CHECK_S: Final = 1.0


class EarlyAnswers:
    """The inherited DNS sockets, from the start of the process until their servers read them."""

    def __init__(self) -> None:
        self._inherited: dict[str, Sockets | None] = {}
        self._held: dict[socket.socket, Held] = {}
        self._reading: dict[int, tuple[socket.socket, View]] = {}
        self._lock = threading.Lock()
        self._epoll: select.epoll

    def start(self, views_file: Path) -> None:
        self._inherited = _inherit()
        with suppress(OSError):  # the resolver reads the file again, and reports the error
            self._serve(saved_views.load(views_file))

    def take_sockets(self) -> dict[str, Sockets | None]:
        """Return the inherited sockets by sandbox id, once. None stands for an incomplete pair."""
        inherited, self._inherited = self._inherited, {}
        return inherited or _inherit()

    def release(self, udp: socket.socket) -> Held:
        """Stop reading a socket, and return the queries that were read from it but not answered."""
        with self._lock:
            self._stop_reading(udp)
            return self._held.pop(udp, [])

    def _serve(self, views: Mapping[str, View]) -> None:
        self._epoll = select.epoll()
        for sandbox_id, sockets in self._inherited.items():
            if sockets and sandbox_id in views:
                self._epoll.register(udp := sockets[0], select.EPOLLIN)
                self._reading[udp.fileno()], self._held[udp] = (udp, views[sandbox_id]), []
        threading.Thread(target=self._run, name="dns-early", daemon=True).start()

    def _stop_reading(self, udp: socket.socket) -> None:
        if udp.fileno() in self._reading:
            self._epoll.unregister(udp)
            del self._reading[udp.fileno()]

    def _run(self) -> None:
        while self._reading:
            for descriptor, _ in self._epoll.poll(_EXIT_CHECK_S):
                with self._lock, suppress(OSError):  # nothing to read, or the client is unreachable
                    if descriptor in self._reading:
                        self._read(*self._reading[descriptor])
        self._epoll.close()

    def _read(self, udp: socket.socket, view: View) -> None:
        raw, client = udp.recvfrom(MAX_QUERY_BYTES)
        if (response := _answer(raw, view)) is None:
            self._held[udp].append((raw, client))
            if len(self._held[udp]) >= MAX_HELD:
                self._stop_reading(udp)
        elif response:
            udp.sendto(response, client)


def _answer(raw: bytes, view: View) -> bytes | None:
    """Return the response, b"" to send none, or None if the query must be forwarded."""
    try:
        query = Query(raw)
    except InvalidQuery as error:
        return error.response
    if (found := find_records(query, view, shuffle)) is None:
        return None
    return raw[:2] + (query.error(found) if isinstance(found, int) else next(query.responses(found)))


def _inherit() -> dict[str, Sockets | None]:
    stored = systemd.inherited_descriptors(os.environ).items()
    return {
        name.removeprefix(STORE_PREFIX): _adopt(fds) for name, fds in stored if name.startswith(STORE_PREFIX)
    }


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


EARLY_ANSWERS: Final = EarlyAnswers()
