"""Real connections and DNS queries from the network namespaces of tasks, containers and hosts."""

import os
import selectors
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import count, cycle
from typing import Final

import dns.message
import dns.rcode
from tests.explore.model.judge import Result
from tests.explore.model.names import Answer, Lookup, Reply
from tests.explore.model.routes import Flow, Route
from tests.explore.model.state import DOCKER_CONTAINERS

from swarmnet.host.system import libc

SECRET: Final = b"must-be-encrypted"
"""The start of every request that crosses an encrypted network."""
_HOME: Final = f"/proc/self/fd/{os.open('/proc/self/ns/net', os.O_RDONLY)}"
_LARGE_BYTES: Final = 3000
_DNS_HEADER_BYTES: Final = 12
_BURST: Final = 40
"""More requests at once could overflow the socket of a server that waits for a CPU."""
_OPEN_PORTS: Final = cycle(range(20_000, 32_000))
_STALL_S: Final = 0.25
_TIMED_OUT: Final = "timed out"
_NUMBERS: Final = count()


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Move this thread into a network namespace. Sockets and child processes stay there."""
    libc.setns(namespace, libc.CLONE_NEWNET)
    try:
        yield
    finally:
        libc.setns(_HOME, libc.CLONE_NEWNET)


@dataclass(eq=False)
class Probe:
    """One request, which is never repeated, and its reply."""

    target: Route | Lookup
    timeout_s: float
    sock: socket.socket | None = None
    """An open connection to use. Otherwise the prober opens one."""
    keep_open: bool = False
    request: bytes = b""
    sent_at: float = 0.0
    finished_at: float = 0.0
    reply: str | Answer | None = None
    error: str = _TIMED_OUT
    stalled_s: float = 0.0
    """How long the prober did not run meanwhile. That time does not count towards the timeout."""
    expects_reply: bool = False

    def result(self) -> Result:
        """Return the result. A reply was due long before the timeout, so a later fault is no excuse."""
        timed_out = self.reply is None and self.error == _TIMED_OUT
        finished = self.sent_at + self.stalled_s + self.timeout_s / 4 if timed_out else self.finished_at
        return Result(self.target, self.sent_at, finished, self.reply, timed_out)

    def close(self) -> None:
        if self.sock is not None:
            self.sock.close()


class Prober:
    """Many probes in flight at once, on one thread."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._finished: list[Probe] = []
        self._lasting_ports: dict[object, int] = {}
        self.sent = 0
        self._ran_at = time.monotonic()

    @property
    def in_flight(self) -> int:
        return len(self._selector.get_map())

    def exchange(self, probes: Iterable[Probe]) -> list[Probe]:
        """Send the probes, and return them when each has its reply or has failed."""
        finished = []
        for number, probe in enumerate(probes, 1):
            self.launch(probe)
            if number % _BURST == 0:
                finished += self.collect(0.005)
                while self._awaited() > _BURST / 4:
                    finished += self.collect(0.01)
        while self.in_flight:
            finished += self.collect(0.05)
        return finished + self.collect(0)

    def pending(self) -> list[Probe]:
        return [each.data for each in self._selector.get_map().values()]

    def _awaited(self) -> int:
        now = time.monotonic()
        return sum(e.expects_reply and now < e.sent_at + e.timeout_s / 4 for e in self.pending())

    def launch(self, probe: Probe) -> None:
        self.sent += 1
        probe.request, probe.sent_at = _request(probe.target), time.monotonic()
        try:
            probe.sock = probe.sock or self._connect(probe.target, stays_open=probe.keep_open)
        except OSError as error:
            probe.error, probe.finished_at = error.strerror, time.monotonic()
            self._finished.append(probe)
        else:
            self._selector.register(probe.sock, selectors.EVENT_WRITE, probe)

    def collect(self, wait_s: float) -> list[Probe]:
        """Work for up to `wait_s`, and return the probes that have finished since the last call."""
        until = time.monotonic() + wait_s
        while ready := self._selector.select(max(until - time.monotonic(), 0) if self.in_flight else 0):
            for key, _ in ready:
                self._advance(key.data, key.events)
        now = time.monotonic()
        has_stalled = now - self._ran_at > wait_s + _STALL_S
        for probe in self.pending():
            if has_stalled:  # each call still counts, so that all probes end
                probe.stalled_s += max(now - max(self._ran_at, probe.sent_at) - wait_s - _STALL_S, 0)
            if now > probe.sent_at + probe.stalled_s + probe.timeout_s:
                self._finish(probe)
        self._ran_at = now
        finished, self._finished = self._finished, []
        return finished

    def _connect(self, target: Route | Lookup, *, stays_open: bool) -> socket.socket:
        family = socket.AF_INET6 if ":" in target.address else socket.AF_INET
        kind = socket.SOCK_STREAM if target.protocol == "tcp" else socket.SOCK_DGRAM
        with inside(target.source.namespace):
            sock = socket.socket(family, kind | socket.SOCK_NONBLOCK)
        try:
            if target.source.name in DOCKER_CONTAINERS:  # see `Episode._release_namespaces`
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if isinstance(target, Route) and target.flow is Flow.LASTING:
                flow = target.source.id, target.address, target.port
                sock.bind(
                    ("", self._lasting_ports.setdefault(flow, 10_000 + len(self._lasting_ports) % 9999))
                )
            elif stays_open and target.protocol == "tcp":
                # Without conntrack zones, a later probe that drew the same ephemeral port would reset a
                # connection with a kept client address (docs/network-reference.md).
                sock.bind(("", next(_OPEN_PORTS)))
            with suppress(BlockingIOError):
                sock.connect((target.address, target.port))
        except OSError:
            sock.close()
            raise
        return sock

    def _advance(self, probe: Probe, awaited: int) -> None:
        try:
            if awaited == selectors.EVENT_WRITE:
                probe.sock.send(probe.request)
                self._selector.modify(probe.sock, selectors.EVENT_READ, probe)
                return
            if not (data := probe.sock.recv(9999)):
                probe.error = "closed"
            elif isinstance(probe.target, Lookup):
                at = 2 * (probe.target.protocol == "tcp")  # after the length
                data, query = data[at:], probe.request[at:]
                question = slice(_DNS_HEADER_BYTES, query.index(0, _DNS_HEADER_BYTES) + 5)
                if (data[:2], data[question]) != (query[:2], query[question]):
                    return  # a worker that was away answers another question, which came from the same port
                probe.reply = _addresses(data)
            elif probe.request in data:
                probe.reply = data.decode()[:80]
            else:
                return  # a late reply to an earlier request
        except BlockingIOError:  # an ICMP error from the local kernel leaves a TCP socket connecting
            probe.error = os.strerror(probe.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        except OSError as error:
            probe.error = error.strerror
        self._finish(probe)

    def _finish(self, probe: Probe) -> None:
        self._selector.unregister(probe.sock)
        probe.finished_at = time.monotonic()
        if not probe.keep_open:
            probe.close()
        self._finished.append(probe)


def _request(target: Route | Lookup) -> bytes:
    if isinstance(target, Lookup):
        query = _query(target.name, target.record_type, target.edns)
        return struct.pack("!H", len(query)) * (target.protocol == "tcp") + query
    request = (SECRET if target.encrypted else b"") + b"<%d>" % next(_NUMBERS)
    return request.ljust(_LARGE_BYTES if target.flow is Flow.LARGE else 0, b".")


@lru_cache(maxsize=4096)
def _query(name: str, kind: str, edns: bool) -> bytes:
    return dns.message.make_query(name, kind, use_edns=edns).to_wire()


@lru_cache(maxsize=4096)
def _addresses(response: bytes) -> Reply:
    message = dns.message.from_wire(response)
    reply = Reply(e.to_text() for records in message.answer for e in records if e.rdtype.name != "CNAME")
    reply.code = dns.rcode.to_text(message.rcode())
    reply.ttl_s = max((each.ttl for each in message.answer), default=0)
    return reply
