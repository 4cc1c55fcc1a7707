"""A client that keeps adding rows to a stack through every host's published port, and a tap on the wire."""

import itertools
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from threading import Event, Thread
from typing import Final, NamedTuple

from tests.migration.hosts import NAMES, NOTE, PORTS, Hosts
from tests.support.waiting import eventually

from swarmnet.host.system import libc

_PERIOD_S: Final = 0.4
_REQUEST_S: Final = 30.0
_IN_FLIGHT: Final = 100
_ALL_PROTOCOLS: Final = 3
_ESP: Final = 50


def _threads_on(hosts: Hosts, host: str, count: int) -> ThreadPoolExecutor:
    namespace = hosts.lab.network_namespace(hosts.lab.host(host))
    return ThreadPoolExecutor(count, initializer=libc.setns, initargs=(namespace, libc.CLONE_NEWNET))


class Request(NamedTuple):
    row: int
    host: str
    started: float
    ended: float
    failure: str


class Client:
    """Sends requests at a fixed rate, whether or not earlier ones have been answered. None is repeated."""

    def __init__(self, hosts: Hosts, stack: str) -> None:
        self._hosts, self.stack = hosts, stack
        self.requests: list[Request] = []
        self._unanswered: dict[int, float] = {}
        self._pool = _threads_on(hosts, "client", _IN_FLIGHT)
        self._closed = Event()
        self._sender = Thread(target=self._send)
        self._sender.start()

    def close(self) -> None:
        self._closed.set()
        self._sender.join()
        self._pool.shutdown()

    def _send(self) -> None:
        for row, host in enumerate(itertools.cycle(NAMES)):
            if self._closed.wait(_PERIOD_S):
                return
            self._unanswered[row] = time.monotonic()
            self._pool.submit(self._add, row, host)

    def _add(self, row: int, host: str) -> None:
        try:
            answer = self._get(host, f"add?{row}")
        except (OSError, HTTPException) as error:
            answer = repr(error)
        failure = "" if answer == str(row) else answer or "no answer"
        self.requests.append(Request(row, host, self._unanswered[row], time.monotonic(), failure))
        del self._unanswered[row]

    def _get(self, host: str, path: str) -> str:
        with closing(HTTPConnection(self._hosts.address(host), PORTS[self.stack], _REQUEST_S)) as server:
            server.request("GET", f"/cgi-bin/{path}")
            return server.getresponse().read().decode()

    def wait_until_served(self) -> float:
        """Wait until each host has answered two further requests in a row. Return the time of the first."""
        now, first = time.monotonic(), 0.0

        def is_served() -> bool:
            nonlocal first
            latest = sorted(each for each in self.requests if each.started > now)[-2 * len(NAMES) :]
            if len(latest) < 2 * len(NAMES) or any(each.failure for each in latest):
                return False
            first = latest[0].started
            return latest[-1].row - latest[0].row == len(latest) - 1

        try:
            eventually(is_served, f"{self.stack} answers on every host", every_s=_PERIOD_S)
        except AssertionError as error:
            error.add_note("\n".join(map(str, self.requests[-2 * len(NAMES) :])))
            raise
        return first

    def failures(self, since: float) -> list[Request]:
        """Return the failed requests from `since` until now, once all of them have ended."""
        now = time.monotonic()
        eventually(
            lambda: min(self._unanswered.copy().values(), default=now) >= now, "all requests have ended"
        )
        return [each for each in self.requests if each.failure and since <= each.started < now]

    def outage_s(self, since: float) -> float:
        """Return the longest time after `since` for which one of the hosts acknowledged no row."""
        done = [each for each in self.requests if not each.failure and each.ended > since]
        times = ([since, *sorted(each.ended for each in done if each.host == host)] for host in NAMES)
        return max(later - earlier for each in times for earlier, later in itertools.pairwise(each))

    def lost_rows(self) -> set[int]:
        """Return the acknowledged rows that the database lacks."""
        acknowledged = {each.row for each in self.requests if not each.failure}
        return acknowledged - set(map(int, self._pool.submit(self._get, NAMES[0], "rows").result().split()))


class Tap:
    """Counts the ESP packets on a host's network card by SPI, and the packets with a config's content."""

    def __init__(self, hosts: Hosts, host: str) -> None:
        self.esp: Counter[int] = Counter()
        self.plaintext = 0
        self._closed = Event()
        with _threads_on(hosts, host, 1) as inside:
            self._socket = inside.submit(self._open).result()
        self._reader = Thread(target=self._read)
        self._reader.start()

    def _open(self) -> socket.socket:
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        tap.bind(("eth0", _ALL_PROTOCOLS))
        tap.settimeout(1)
        return tap

    def _read(self) -> None:
        while not self._closed.is_set():
            try:
                packet = self._socket.recv(1 << 16)
            except TimeoutError:
                continue
            self.plaintext += NOTE.encode() in packet
            if packet[0] == 0x45 and packet[9] == _ESP:
                self.esp[int.from_bytes(packet[20:24], "big")] += 1

    def close(self) -> None:
        self._closed.set()
        self._reader.join()
        self._socket.close()
