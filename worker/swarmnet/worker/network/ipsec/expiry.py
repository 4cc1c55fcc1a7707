"""What the kernel tells of IPsec by itself: once, that an SA has come to its soft limit; and that somebody
has flushed SAs or policies, as scripts of other IPsec programs do.

What that means for a network, the next report says; this only sees to it that one is made at once.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import Callable
from typing import Final

import structlog

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system.libc import numbers, pointer
from swarmnet.worker.network.ipsec.xfrm import SA_INFO_BYTES, is_own
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM, messages_of

log = structlog.get_logger()

EXPIRE: Final = 0x18
"""XFRM_MSG_EXPIRE: an xfrm_usersa_info, then whether it was a hard limit."""
_FLUSH_SAS: Final = 0x1C
_FLUSH_POLICIES: Final = 0x1D
"""XFRM_MSG_FLUSHSA and XFRM_MSG_FLUSHPOLICY."""
_GROUPS: Final = 1 << 1 | 1 << 2 | 1 << 3
"""XFRMNLGRP_EXPIRE, XFRMNLGRP_SA and XFRMNLGRP_POLICY."""
_ATTACH_FILTER: Final = 26
"""SO_ATTACH_FILTER of asm-generic/socket.h."""
_STEPS: Final = tuple(
    struct.pack("=HBBI", *step)
    for step in (
        (0x28, 0, 0, 4),  # load the type, whose bytes are in the host's order
        (0x15, 3, 0, socket.htons(EXPIRE)),
        (0x15, 2, 0, socket.htons(_FLUSH_SAS)),
        (0x15, 1, 0, socket.htons(_FLUSH_POLICIES)),
        (0x06, 0, 0, 0),
        (0x06, 0, 0, 0xFFFFFFFF),
    )
)
"""The program that lets in these three types of messages (classic BPF). The kernel also tells of new SAs,
with their keys, which are not to be read here."""
_LARGEST: Final = 1 << 16


class Expiries:
    """Listens in the network namespace in which it was made. On the loop, `on_soft_limit` is called once for each SA,
    and `on_flush` when SAs or policies were flushed.

    NotSupportedHere if the kernel has no such events.
    """

    def __init__(self, on_soft_limit: Callable[[], None], on_flush: Callable[[], None]) -> None:
        self._worn, self._flushed = on_soft_limit, on_flush
        self._loop: asyncio.AbstractEventLoop | None = None
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_XFRM)
        try:
            program = b"".join(_STEPS)
            described = numbers(2, len(_STEPS), 0, 0, 0) + pointer(program)  # struct sock_fprog
            self._socket.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, described)
            self._socket.bind((0, _GROUPS))
        except OSError as error:
            self._socket.close()
            raise NotSupportedHere(
                f"this kernel does not say when an SA wears out: {error.strerror}"
            ) from error

    def listen(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        loop.add_reader(self._socket.fileno(), self._read)

    def close(self) -> None:
        if self._loop is not None:
            self._loop.remove_reader(self._socket.fileno())
        self._socket.close()

    def _read(self) -> None:
        try:
            data = memoryview(self._socket.recv(_LARGEST))
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            self._flushed()  # some were lost: what they said is seen in the SAs
            return
        if any(kind != EXPIRE for kind, *_ in messages_of(data)):
            log.warning("somebody has flushed IPsec's SAs or policies on this host")
            self._flushed()
        for spi in expired(data):
            log.warning("an SA has reached its soft limit", spi=f"{spi:#010x}")
            self._worn()


def expired(data: memoryview) -> list[int]:
    """The SPIs of our own SAs that one datagram of the kernel tells of."""
    expiries = (body for kind, *_, body in messages_of(data) if kind == EXPIRE and len(body) > SA_INFO_BYTES)
    return [spi for spi in map(is_own, expiries) if spi]
