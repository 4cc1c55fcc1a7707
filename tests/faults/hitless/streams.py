"""The sender and receiver processes for streams of numbered UDP datagrams between tasks.

    python -m tests.faults.hitless.streams send|receive LEDGER PLAN

PLAN is {"tasks": {name: [network namespace, address]}, "streams": [[from, to], ...]}. Datagram n has sequence
number n // streams in stream n % streams, so all streams have the same rate. It carries its stream, its
sequence number, its send time (monotonic clock, ns) and a marker for sniffers.
"""

import json
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.faults.hitless.ledger import Field, Ledger

from swarmnet.cli.lab.demo.wire import MARKER, in_namespace

PORT: Final = 7000
HEAD: Final = struct.Struct("!IIQ")
_FILLER: Final = MARKER + bytes(160 - HEAD.size - len(MARKER))
_SO_RCVBUFFORCE: Final = 33  # <asm-generic/socket.h>
_SO_MEMINFO: Final = 55
_MEMINFO_DROPS: Final = 8
_BUFFER_BYTES: Final = 16 << 20
_BURST: Final = 128
"""The maximum number of datagrams sent in one batch when the sender catches up."""
_MAX_BACKLOG_S: Final = 1.0
"""A backlog longer than this is skipped. An interval's rate counts only the datagrams actually sent."""
_PAUSE_S: Final = 0.002
_POLL_S: Final = 0.5
_NICE: Final = 3
"""All hosts of the lab share one CPU, so the streams must not starve the daemons."""


@dataclass(frozen=True, slots=True)
class Plan:
    tasks: Mapping[str, tuple[str, str]]
    streams: Sequence[tuple[str, str]]

    @classmethod
    def load(cls, file: Path) -> Plan:
        fields = json.loads(file.read_text())
        tasks = {name: (namespace, address) for name, (namespace, address) in fields["tasks"].items()}
        return cls(tasks, [(source, target) for source, target in fields["streams"]])

    def save(self, file: Path) -> None:
        file.write_text(json.dumps({"tasks": self.tasks, "streams": self.streams}))

    def sockets(self, port: int) -> dict[str, socket.socket]:
        """Open a UDP socket in each task's network namespace."""
        return {
            name: in_namespace(namespace, lambda: _bind_socket(port))
            for name, (namespace, _) in self.tasks.items()
        }


def _bind_socket(port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    sock.setblocking(False)
    sock.bind(("0.0.0.0", port))
    return sock


class Sender:
    """An endless sender that follows the ledger's rate, and catches up after a late wake-up."""

    def __init__(self, ledger: Ledger, plan: Plan) -> None:
        self._ledger = ledger
        sockets = plan.sockets(0)
        self._streams = [(sockets[source], (plan.tasks[target][1], PORT)) for source, target in plan.streams]
        self._sent = 0
        self._rate = 0.0
        self._since, self._base = time.monotonic(), 0

    def run(self) -> None:
        while True:
            self._send(min(self._due(), self._sent + _BURST))
            time.sleep(_PAUSE_S)

    def _due(self) -> int:
        now = time.monotonic()
        if self._ledger.rate_per_s != self._rate:
            self._rate, self._since, self._base = self._ledger.rate_per_s, now, self._sent
        due = self._base + int((now - self._since) * self._rate)
        if due - self._sent > max(self._rate * _MAX_BACKLOG_S, _BURST):
            self._since, self._base = now, self._sent
            return self._sent
        return due

    def _send(self, end: int) -> None:
        for number in range(self._sent, end):
            sequence, stream = divmod(number, len(self._streams))
            source, target = self._streams[stream]
            try:
                source.sendto(HEAD.pack(stream, sequence, time.monotonic_ns()) + _FILLER, target)
            except OSError:  # the network is gone or a buffer is full: counted as sent and lost
                continue
        self._sent = max(end, self._sent)
        self._ledger.put(Field.SENT, self._sent)


class Receiver:
    """An endless receiver that records each datagram in the ledger."""

    def __init__(self, ledger: Ledger, plan: Plan) -> None:
        self._ledger = ledger
        sockets = plan.sockets(PORT)
        self._sockets = {each.fileno(): each for each in sockets.values()}
        self._expected_fds = [sockets[target].fileno() for _, target in plan.streams]
        self._latest = [-1] * len(plan.streams)
        self._mark = 0
        self._counts = dict.fromkeys((Field.REORDERED, Field.STRAYED, Field.DELAY_NS), 0)

    def run(self) -> None:
        poll = select.epoll()
        for number in self._sockets:
            poll.register(number, select.EPOLLIN)
        next_poll = 0.0
        while True:
            for number, _ in poll.poll(_POLL_S):
                self._drain(number)
            self._publish_counts()
            if time.monotonic() >= next_poll:
                self._ledger.put(Field.DROPPED, sum(map(_dropped, self._sockets.values())))
                next_poll = time.monotonic() + _POLL_S

    def _drain(self, number: int) -> None:
        try:
            for _ in range(_BURST):
                self._record(number, self._sockets[number].recv(2048))
        except BlockingIOError:
            return

    def _record(self, number: int, data: bytes) -> None:
        stream, sequence, sent_ns = HEAD.unpack_from(data)
        if self._expected_fds[stream] != number:
            self._counts[Field.STRAYED] += 1
            return
        self._ledger.record_arrival(sequence * len(self._expected_fds) + stream)
        if sequence < self._latest[stream]:
            self._counts[Field.REORDERED] += 1
        self._latest[stream] = max(sequence, self._latest[stream])
        self._counts[Field.DELAY_NS] = max(self._counts[Field.DELAY_NS], time.monotonic_ns() - sent_ns)

    def _publish_counts(self) -> None:
        if (mark := self._ledger.get(Field.MARK)) != self._mark:
            self._mark, self._counts[Field.DELAY_NS] = mark, 0
        for field, value in self._counts.items():
            self._ledger.put(field, value)


def _dropped(receiver: socket.socket) -> int:
    info: Any = receiver.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 36)
    return int(struct.unpack("=9I", info)[_MEMINFO_DROPS])


def main() -> None:
    os.nice(_NICE)
    role, ledger, plan = sys.argv[1], Ledger(Path(sys.argv[2])), Plan.load(Path(sys.argv[3]))
    (Sender if role == "send" else Receiver)(ledger, plan).run()


if __name__ == "__main__":
    main()
