"""A fixed-rate pinger that tracks every reply, for systems whose timers are too coarse for `ping -i 0.005`.

After a late wake-up it sends the overdue pings, but only a few: a burst after a stall could overflow a queue
and count as loss. A slow machine therefore sends fewer pings.
"""

import os
import select
import socket
import struct
import threading
import time
from types import TracebackType
from typing import Final, Self

from swarmnet.cli.lab.demo.wire import checksum, enlarge_receive_buffer, in_namespace

_ECHO_REQUEST: Final = 8
_ECHO_REPLY: Final = 0
_MAX_BURST: Final = 20
_POLL_S: Final = 0.05
_LAST_POLLS: Final = 200
"""How often to wait for missing replies at the end. Unlike a deadline, a count is not used up by a stall."""
_PAYLOAD: Final = bytes(56)


class Pinger:
    """A context manager that pings `address` from a network namespace while it is active.

    Leaving it raises OSError if a ping could not be sent.
    """

    def __init__(self, namespace: str, address: str, rate_per_s: int) -> None:
        self.sent = 0
        self.answered: set[int] = set()
        self.elapsed_s = 0.0
        self._address = address
        self._rate_per_s = rate_per_s
        self._identifier = os.getpid() & 0xFFFF
        self._socket = in_namespace(namespace, _icmp_socket)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._error: OSError | None = None

    @property
    def lost(self) -> int:
        return self.sent - len(self.answered)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()
        self._socket.close()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            self._ping()
            for _ in range(_LAST_POLLS):
                if not self.lost:
                    return
                self._receive(_POLL_S)
        except OSError as error:
            self._error = error

    def _ping(self) -> None:
        started, scheduled = time.monotonic(), 0
        while not self._stop.wait(1 / self._rate_per_s):
            due = int((time.monotonic() - started) * self._rate_per_s)
            for _ in range(min(due - scheduled, _MAX_BURST)):
                self._socket.sendto(self._echo(self.sent), (self._address, 0))
                self.sent += 1
            scheduled = due
            self._receive(0)
        self.elapsed_s = time.monotonic() - started

    def _echo(self, number: int) -> bytes:
        """Build an ICMP echo request (RFC 792). The payload holds the full 32-bit sequence number."""
        body = struct.pack("!HHI", self._identifier, number & 0xFFFF, number) + _PAYLOAD
        sum_ = checksum(struct.pack("!BBH", _ECHO_REQUEST, 0, 0) + body)
        return struct.pack("!BBH", _ECHO_REQUEST, 0, sum_) + body

    def _receive(self, wait_s: float) -> None:
        """Take all queued replies, waiting up to `wait_s` for the first."""
        while select.select([self._socket], [], [], wait_s)[0]:
            self._take(self._socket.recv(2048))
            wait_s = 0

    def _take(self, packet: bytes) -> None:
        icmp = packet[(packet[0] & 15) * 4 :]
        kind, _, _, identifier, _, number = struct.unpack_from("!BBHHHI", icmp)
        if kind == _ECHO_REPLY and identifier == self._identifier:
            self.answered.add(number)


def _icmp_socket() -> socket.socket:
    icmp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    enlarge_receive_buffer(icmp)
    return icmp
