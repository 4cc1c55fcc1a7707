"""A packet socket for the VXLAN frames that reach the host from another address than a peer's.

A bound VXLAN device drops such frames without a trace. The socket's small buffer limits the work that a flood
can cause, and makes the result a sample.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import reduce
from operator import xor
from struct import iter_unpack
from typing import Final, NamedTuple

from swarmnet.core.network.datapath import frames as bpf
from swarmnet.core.network.paths.wrong_sources import Frame
from swarmnet.host.system.socket_filter import attach_filter
from swarmnet.worker.network.netlink.netlink import packed

_SOL_PACKET, _PACKET_IGNORE_OUTGOING, _EVERY_PROTOCOL = 263, 23, socket.htons(3)
_XOR_X: Final = 0xAC
_MAX_READS: Final = 256
_MAX_ADDRESSES: Final = 200
"""A jump skips at most 255 instructions. The frames of further peers are part of the sample."""
_PORT, _VNI, _SOURCE_MAC, _END = 2, 12, 22, 28
"""Offsets from the start of the UDP header."""


class Wanted(NamedTuple):
    """The frames to UDP `port` that come from none of the addresses in `peers`, which is not empty."""

    port: int
    peers: tuple[str, ...]


class _Header(NamedTuple):
    """An IP header without options: its first byte's mask and value, and the offsets of its fields."""

    mask: int
    first_byte: int
    protocol: int
    source: int
    destination: int
    end: int


_IPV4: Final = _Header(0xFF, 0x45, 9, 12, 16, 20)
_IPV6: Final = _Header(0xF0, 0x60, 6, 8, 24, 40)


class FrameTap:
    """The socket. Its methods raise OSError, and `close` blocks for an RCU grace period."""

    def __init__(self, wanted: Wanted) -> None:
        with ExitStack() as on_error:
            sock = on_error.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, _EVERY_PROTOCOL))
            sock.setblocking(False)
            sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
            attach_filter(sock, _program(wanted))
            on_error.pop_all()
        self._socket, self._wanted = sock, wanted

    def read(self, wanted: Wanted) -> list[Frame]:
        """Return the frames that have arrived, and keep the `wanted` ones from now on."""
        if wanted != self._wanted:
            attach_filter(self._socket, _program(wanted))
            self._wanted = wanted
        header, packets = _header_of(wanted), list[bytes]()
        with suppress(BlockingIOError):
            while len(packets) < _MAX_READS:
                packets.append(self._socket.recv(header.end + _END + 1))
        # A packet of another length is truncated, or arrived before the filter.
        return [_decode(packet, header) for packet in packets if len(packet) == header.end + _END]

    def close(self) -> None:
        self._socket.close()


def _header_of(wanted: Wanted) -> _Header:
    return _IPV6 if ":" in wanted.peers[0] else _IPV4


def _decode(packet: bytes, header: _Header) -> Frame:
    udp = packet[header.end :]
    return Frame(
        packet[header.source : header.destination],
        packet[header.destination : header.end],
        int.from_bytes(udp[_VNI : _VNI + 3]),
        udp[_SOURCE_MAC:].hex(":"),
    )


def _program(wanted: Wanted) -> bytes:
    header = _header_of(wanted)
    return bpf.assemble(
        (
            bpf.Step(bpf.BYTE, 0),
            bpf.Step(bpf.AND, header.mask),
            bpf.Step(bpf.EQUAL, header.first_byte, no="other"),
            bpf.Step(bpf.BYTE, header.protocol),
            bpf.Step(bpf.EQUAL, socket.IPPROTO_UDP, no="other"),
            bpf.Step(bpf.HALF, header.end + _PORT),
            bpf.Step(bpf.EQUAL, wanted.port, no="other"),
            *_load_folded_source(header),
            *(bpf.Step(bpf.EQUAL, _folded(peer), "other") for peer in wanted.peers[:_MAX_ADDRESSES]),
            bpf.Step(bpf.RETURN, header.end + _END),
            "other",
            bpf.Step(bpf.RETURN, 0),
        )
    )


def _folded(address: str) -> int:
    """Return the XOR of an address's words, so that one instruction compares an IPv6 address too."""
    return reduce(xor, (word for (word,) in iter_unpack("!I", packed(address))), 0)


def _load_folded_source(header: _Header) -> Iterator[bpf.Step]:
    yield bpf.Step(bpf.WORD, header.source)
    for offset in range(header.source + 4, header.destination, 4):
        yield from (bpf.Step(bpf.TO_X), bpf.Step(bpf.WORD, offset), bpf.Step(_XOR_X))
