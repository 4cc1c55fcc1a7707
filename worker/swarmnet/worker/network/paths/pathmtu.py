"""ICMP echo requests that must not be fragmented, for `connectivity test` (RFC 792, RFC 4443).

It does not rely on "packet too big" errors, which many networks drop (RFC 4821). A size that gets a reply
fits in both directions.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import time
from ipaddress import ip_address
from typing import Final, Self

from swarmnet.worker.network.gossip.datagrams import PMTUDISC_PROBE, never_fragment
from swarmnet.worker.network.netlink.netlink import family_of

ANSWER_S: Final = 0.5
_TRIES: Final = 3
_HEADER: Final = struct.Struct("!BBHHH")
_REQUEST: Final = {4: 8, 6: 128}
_REPLY: Final = {4: 0, 6: 129}
_IP_BYTES: Final = {4: 20, 6: 40}


class Echo:
    """An ICMP echo client for one destination, in the network namespace in which it is created."""

    def __init__(self, source: str, destination: str) -> None:
        self.version = ip_address(destination).version
        self._destination = destination
        self._id = int.from_bytes(os.urandom(2), "big")
        self._number = 0
        protocol = socket.IPPROTO_ICMP if self.version == 4 else socket.IPPROTO_ICMPV6
        self._socket = socket.socket(family_of(destination), socket.SOCK_RAW, protocol)
        try:
            self._socket.setblocking(False)
            never_fragment(self._socket, PMTUDISC_PROBE)
            self._socket.bind((source, 0))
        except OSError:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    async def answered(self, size: int) -> bool:
        """Report whether any of a few echo requests of `size` bytes gets a reply."""
        return await self.round_trip_s(size) is not None

    async def round_trip_s(self, size: int) -> float | None:
        """Return the round-trip time of the first answered echo request of a few, or None."""
        for _ in range(_TRIES):
            self._number = self._number % 0xFFFF + 1
            began = time.perf_counter()
            try:
                self._socket.sendto(self._request(size), (self._destination, 0))
                async with asyncio.timeout(ANSWER_S):
                    await self._reply()
            except OSError:  # too large for the interface, no route, or a timeout
                continue
            return time.perf_counter() - began
        return None

    async def _reply(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            packet, (address, *_) = await loop.sock_recvfrom(self._socket, 65535)
            if address == self._destination and self._is_reply(packet):
                return

    def _request(self, size: int) -> bytes:
        body = bytes(size - _IP_BYTES[self.version] - _HEADER.size)
        head = _HEADER.pack(_REQUEST[self.version], 0, 0, self._id, self._number)
        if self.version == 6:
            return head + body  # the kernel adds the checksum
        return _HEADER.pack(_REQUEST[4], 0, _checksum(head + body), self._id, self._number) + body

    def _is_reply(self, packet: bytes) -> bool:
        start = 4 * (packet[0] & 15) if self.version == 4 and packet else 0
        if len(packet) < start + _HEADER.size:
            return False
        kind, _, _, id_, number = _HEADER.unpack_from(packet, start)
        return (kind, id_, number) == (_REPLY[self.version], self._id, self._number)


def _checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    data += bytes(len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF
