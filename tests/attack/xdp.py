"""A sender of frames through an AF_XDP socket (linux/if_xdp.h), which needs only CAP_NET_RAW."""

import ctypes
import errno
import mmap
import os
import socket
import struct

from tests.support.waiting import eventually

from swarmnet.host.system.libc import libc

_AF_XDP, _SOL_XDP, _COPY = 44, 283, 2
_MMAP_OFFSETS, _TX_RING, _UMEM_REG, _FILL_RING, _COMPLETION_RING = 1, 3, 4, 5, 6
_TX_RING_AT = 0x80000000


def send_frame(link: str, frame: bytes) -> None:
    """Send a frame on a link of the calling thread's namespace, past its netfilter and tc hooks."""
    with mmap.mmap(-1, mmap.PAGESIZE) as memory, socket.socket(_AF_XDP, socket.SOCK_RAW) as sock:
        memory.write(frame)
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        sock.setsockopt(_SOL_XDP, _UMEM_REG, struct.pack("=QQII", address, len(memory), len(memory), 0))
        for each in (_TX_RING, _FILL_RING, _COMPLETION_RING):
            sock.setsockopt(_SOL_XDP, each, 1)
        producer, _, entry = struct.unpack_from("=3Q", sock.getsockopt(_SOL_XDP, _MMAP_OFFSETS, 128), 32)
        with mmap.mmap(sock.fileno(), entry + 16, offset=_TX_RING_AT) as ring:
            eventually(lambda: _bind(sock, link), "the queue is free")
            struct.pack_into("=QII", ring, entry, 0, len(frame), 0)
            struct.pack_into("=I", ring, producer, 1)
            sock.send(b"", socket.MSG_DONTWAIT)


def _bind(sock: socket.socket, link: str) -> bool:
    """Bind to a link's queue. Return False until the kernel has taken it from the previous socket."""
    address = struct.pack("=HHIII", _AF_XDP, _COPY, socket.if_nametoindex(link), 0, 0)
    error = libc.bind(sock.fileno(), address, len(address)) and ctypes.get_errno()
    if error not in (0, errno.EBUSY):
        raise OSError(error, os.strerror(error))
    return not error
