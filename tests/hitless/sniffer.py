"""Detection of plaintext on the underlay by inspecting every IPv4 packet that is not ESP.

A classic BPF filter (linux/filter.h) drops ESP in the kernel; otherwise the capture would cost more than the
streams. Each packet is seen once, where it enters the bridge.
"""

from __future__ import annotations

import ctypes
import socket
import struct
import threading
from types import TracebackType
from typing import Final, Self

from swarmnet.cli.lab.demo.wire import Counts, in_namespace
from swarmnet.core.limits import ESP_IN_UDP_PORT

_ETH_P_ALL: Final = 3
_SO_RCVBUFFORCE: Final = 33
_SO_ATTACH_FILTER: Final = 26
_SOL_PACKET: Final = 263
_PACKET_STATISTICS: Final = 6
_BUFFER_BYTES: Final = 32 << 20
_SNAP_BYTES: Final = 2048
_POLL_S: Final = 0.2

_LOAD_BYTE: Final = 0x30
_LOAD_HALF: Final = 0x28
_JUMP_EQUAL: Final = 0x15
_RETURN: Final = 0x06
_PACKET_TYPE: Final = 0xFFFFF000 + 4
"""SKF_AD_OFF + SKF_AD_PKTTYPE."""
_PROGRAM: Final = (
    (_LOAD_BYTE, 0, 0, _PACKET_TYPE),
    (_JUMP_EQUAL, 5, 0, socket.PACKET_OUTGOING),
    (_LOAD_HALF, 0, 0, 12),
    (_JUMP_EQUAL, 0, 3, 0x0800),
    (_LOAD_BYTE, 0, 0, 23),
    (_JUMP_EQUAL, 1, 0, 50),
    (_RETURN, 0, 0, _SNAP_BYTES),
    (_RETURN, 0, 0, 0),
)
"""Each instruction is (opcode, jump if true, jump if false, operand)."""


class Sniffer:
    """A context manager that counts packets in the network namespace of the underlay's bridge."""

    def __init__(self) -> None:
        self.counts = Counts()
        self.in_udp = 0
        """The number of ESP packets in UDP, which workers send to probe the fallback."""
        self._socket = in_namespace("/proc/self/ns/net", _open)
        self._dropped = 0
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._read, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._done.set()
        self._thread.join()
        self._socket.close()

    def dropped(self) -> int:
        """Return the number of packets that the capture socket has dropped so far."""
        statistics = self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
        self._dropped += struct.unpack("=II", statistics)[1]  # reading resets the kernel's counter
        return self._dropped

    def _read(self) -> None:
        while not self._done.is_set():
            try:
                frame = self._socket.recv(_SNAP_BYTES)
            except TimeoutError:
                continue
            self.counts.add(frame)
            self.in_udp += frame[23] == socket.IPPROTO_UDP and int.from_bytes(frame[36:38]) == ESP_IN_UDP_PORT


def _open() -> socket.socket:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
    code = b"".join(struct.pack("=HBBI", *each) for each in _PROGRAM)
    buffer = ctypes.create_string_buffer(code, len(code))
    filter_ = struct.pack("@HP", len(_PROGRAM), ctypes.addressof(buffer))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, filter_)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    sock.settimeout(_POLL_S)
    return sock
