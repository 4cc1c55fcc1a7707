"""A capture of the IPv4 frames on a lab's underlay. Each is seen once, where it enters the bridge."""

import ctypes
import socket
import struct
import threading
from collections.abc import Callable
from typing import Final, Self

_ETH_P_ALL: Final = 3
_IPV4: Final = b"\x08\x00"
_SO_RCVBUFFORCE: Final = 33
_SO_ATTACH_FILTER: Final = 26
_SOL_PACKET: Final = 263
_PACKET_STATISTICS: Final = 6
_BUFFER_BYTES: Final = 64 << 20
_SNAP_BYTES: Final = 2048
_POLL_S: Final = 0.2

_LOAD_BYTE: Final = 0x30
_JUMP_EQUAL: Final = 0x15
_RETURN: Final = 0x06
_PACKET_TYPE: Final = 0xFFFFF000 + 4
"""SKF_AD_OFF + SKF_AD_PKTTYPE."""


class Sniffer:
    """A thread that passes each frame to `inspect`, from its creation until the end of its `with` block.

    Without `esp`, the kernel leaves out ESP, whose capture would cost more than the traffic itself.
    """

    def __init__(self, inspect: Callable[[bytes], None], *, esp: bool) -> None:
        self._inspect = inspect
        self._socket = _open(esp=esp)
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._done.set()
        self._thread.join()
        self._socket.close()

    def take_drops(self) -> int:
        """Return the number of packets that the capture socket has dropped since the last call."""
        statistics = self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
        return int(struct.unpack("=II", statistics)[1])

    def _read(self) -> None:
        while not self._done.is_set():
            try:
                frame = self._socket.recv(_SNAP_BYTES)
            except TimeoutError:
                continue
            if frame[12:14] == _IPV4:
                self._inspect(frame)


def _open(*, esp: bool) -> socket.socket:
    program = (  # classic BPF (linux/filter.h): opcode, jump if true, jump if false, operand
        (_LOAD_BYTE, 0, 0, _PACKET_TYPE),
        (_JUMP_EQUAL, 3, 0, socket.PACKET_OUTGOING),
        (_LOAD_BYTE, 0, 0, 23),
        (_JUMP_EQUAL, 0 if esp else 1, 0, socket.IPPROTO_ESP),
        (_RETURN, 0, 0, _SNAP_BYTES),
        (_RETURN, 0, 0, 0),
    )
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
    code = b"".join(struct.pack("=HBBI", *each) for each in program)
    buffer = ctypes.create_string_buffer(code, len(code))
    filter_ = struct.pack("@HP", len(program), ctypes.addressof(buffer))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, filter_)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    sock.settimeout(_POLL_S)
    return sock
