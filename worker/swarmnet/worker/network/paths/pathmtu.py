"""ICMP echo requests that must not be fragmented, for `connectivity test` (RFC 792, RFC 4443).

It does not rely on "packet too big" errors, which many networks drop (RFC 4821). A size that gets a reply
fits in both directions.
"""

import asyncio
import os
import socket
import struct
import time
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, Self

from swarmnet.worker.network.gossip.datagrams import PMTUDISC_PROBE, never_fragment
from swarmnet.worker.network.netlink.netlink import family_of

ANSWER_S: Final = 0.5
_BUFFER_BYTES: Final = 1 << 20
_MAX_READS: Final = 256
_HEADER: Final = struct.Struct("!BBHHH")
_REQUEST: Final = {4: 8, 6: 128}
_REPLY: Final = {4: 0, 6: 129}
_IP_BYTES: Final = {4: 20, 6: 40}


class Echo:
    """An ICMP echo client for one destination, in the network namespace in which it is created."""

    def __init__(self, source: str, destination: str) -> None:
        self.version = ip_address(destination).version
        self._id = int.from_bytes(os.urandom(2), "big")
        self._number = 0
        self._sent_at: dict[int, float] = {}
        self.round_trips_s: dict[int, float] = {}
        """The round-trip time of each answered request, by its number. Late replies count too."""
        protocol = socket.IPPROTO_ICMP if self.version == 4 else socket.IPPROTO_ICMPV6
        self._socket = socket.socket(family_of(destination), socket.SOCK_RAW, protocol)
        try:
            self._socket.setblocking(False)
            never_fragment(self._socket, PMTUDISC_PROBE)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
            self._socket.bind((source, 0))
            self._socket.connect((destination, 0))  # or the replies of all other hosts would fill its buffer
        except OSError:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    async def ping(self, size: int, count: int) -> set[int]:
        """Send `count` requests of `size` bytes, wait briefly for all replies, and return their numbers."""
        numbers = set()
        for _ in range(count):
            self._number += 1
            numbers.add(self._number)
            request, began = self._request(size), time.perf_counter()
            with suppress(OSError):  # too large for the interface, or no route
                self._socket.send(request)
                self._sent_at[self._number] = began
        self._read()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                while not numbers.isdisjoint(self._sent_at):
                    await self._wait_until_readable()
                    self._read()
        self._read()  # a busy worker reaches the timeout with replies unread
        return numbers

    def count_lost(self, numbers: set[int]) -> int:
        return len(numbers - self.round_trips_s.keys())

    async def _wait_until_readable(self) -> None:
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._socket.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._socket.fileno())

    def _read(self) -> None:
        with suppress(OSError):  # nothing more to read, or an ICMP error
            for _ in range(_MAX_READS):
                if (number := self._number_of_reply(self._socket.recv(128))) in self._sent_at:
                    self.round_trips_s[number] = time.perf_counter() - self._sent_at.pop(number)

    def _request(self, size: int) -> bytes:
        body = bytes(size - _IP_BYTES[self.version] - _HEADER.size)
        head = _HEADER.pack(_REQUEST[self.version], 0, 0, self._id, self._number)
        if self.version == 6:
            return head + body  # the kernel adds the checksum
        return _HEADER.pack(_REQUEST[4], 0, _checksum(head + body), self._id, self._number) + body

    def _number_of_reply(self, packet: bytes) -> int:
        """Return the number of the request that a packet answers, or 0."""
        start = 4 * (packet[0] & 15) if self.version == 4 and packet else 0
        if len(packet) < start + _HEADER.size:
            return 0
        kind, _, _, id_, number = _HEADER.unpack_from(packet, start)
        return int(number) if (kind, id_) == (_REPLY[self.version], self._id) else 0


def _checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    data += bytes(len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF
