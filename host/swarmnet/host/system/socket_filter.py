"""Classic BPF filters on sockets."""

import socket
from typing import Final

from swarmnet.host.system.libc import numbers, pointer

_SO_ATTACH_FILTER: Final = 26
_INSTRUCTION_BYTES: Final = 8


def attach_filter(sock: socket.socket, program: bytes) -> None:
    """Make a socket receive only the packets that `program` accepts. Raise OSError."""
    described = numbers(2, len(program) // _INSTRUCTION_BYTES, 0, 0, 0) + pointer(program)  # sock_fprog
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, described)
