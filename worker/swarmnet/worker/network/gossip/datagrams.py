"""Gossip's UDP socket, which reads in batches and never fragments datagrams."""

import errno
import select
import socket
from collections import Counter
from functools import lru_cache
from typing import Final

from swarmnet.core.network.gossip.limits import MAX_BATCH_DATAGRAMS, MAX_DATAGRAM_BYTES, RECEIVE_BUFFER_BYTES
from swarmnet.core.network.gossip.outbox import Datagram
from swarmnet.core.text import hostport

# linux/in.h and linux/in6.h; the socket module does not have them.
_IP_MTU_DISCOVER: Final = 10
_IP_MTU: Final = 14
_IPV6_MTU_DISCOVER: Final = 23
_IPV6_MTU: Final = 24
PMTUDISC_DO: Final = 2
PMTUDISC_PROBE: Final = 3
_HEADER_BYTES: Final = {socket.AF_INET: 20 + 8, socket.AF_INET6: 40 + 8}


class DatagramSocket:
    """A non-blocking UDP socket bound to host and port. Creating it raises OSError if binding fails.

    Send errors are counted, and look like packet loss to the protocol.
    """

    def __init__(self, host: str, port: int, counters: Counter[str]) -> None:
        self._counters = counters
        self._family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._buffer = bytearray(MAX_DATAGRAM_BYTES + 1)
        self._socket = socket.socket(self._family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            never_fragment(self._socket, PMTUDISC_DO)
            self._socket.bind((host, port))
        except OSError:
            self._socket.close()
            raise
        self._poller = select.poll()
        self._poller.register(self._socket, select.POLLIN)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def receive(self) -> list[bytes]:
        """Return up to MAX_BATCH_DATAGRAMS pending datagrams, dropping oversized ones.

        The buffer is reused, because each allocation of 1 KiB or more makes glibc consolidate its free lists.
        """
        buffer, datagrams = self._buffer, []
        for count in range(MAX_BATCH_DATAGRAMS):
            if count == 1 and not self._poller.poll(0):
                break  # most datagrams come alone, and polling is cheaper than an exception
            try:
                size = self._socket.recv_into(buffer)
            except BlockingIOError:
                break
            except OSError:
                self._counters["send_errors"] += 1  # an ICMP error for an earlier datagram
                continue
            if size > MAX_DATAGRAM_BYTES:
                self._counters["dropped_oversized"] += 1
            else:
                datagrams.append(bytes(buffer[:size]))
        return datagrams

    def send(self, datagrams: list[Datagram]) -> list[int]:
        """Send datagrams. For each one that exceeds its path's MTU, return the largest payload that fits."""
        sendto, limits = self._socket.sendto, []
        for address, payload in datagrams:
            try:
                sendto(payload, split_address(address))
            except OSError as error:
                self._counters["send_errors"] += 1
                if error.errno == errno.EMSGSIZE and (fits := self._max_payload(address)) is not None:
                    limits.append(fits)
        return limits

    def _max_payload(self, address: str) -> int | None:
        with socket.socket(self._family, socket.SOCK_DGRAM) as probe:
            try:
                never_fragment(probe, PMTUDISC_DO)
                probe.connect(split_address(address))
                level, option = (
                    (socket.IPPROTO_IPV6, _IPV6_MTU)
                    if self._family == socket.AF_INET6
                    else (socket.IPPROTO_IP, _IP_MTU)
                )
                return probe.getsockopt(level, option) - _HEADER_BYTES[self._family]
            except OSError:
                self._counters["send_errors"] += 1
                return None


def never_fragment(sock: socket.socket, mode: int) -> None:
    """Set the don't-fragment mode: PMTUDISC_DO obeys the path MTU, PMTUDISC_PROBE only the interface's."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, mode)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, mode)


@lru_cache(4096)
def split_address(address: str) -> tuple[str, int]:
    """Split IP:port into host and port. Results are cached because this runs for every datagram."""
    return hostport.split(address, 0)
