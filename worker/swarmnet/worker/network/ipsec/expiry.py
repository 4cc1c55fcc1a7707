"""XFRM notifications from the kernel: an SA reached its soft limit, or SAs or policies were flushed.

A notification only triggers a new report, which determines the effect on each network.
"""

import asyncio
import errno
import socket
import struct
from collections.abc import Callable
from typing import Final

import structlog

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system.socket_filter import attach_filter
from swarmnet.worker.network.ipsec.xfrm import SA_INFO_BYTES, is_own
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM, messages_of

log = structlog.get_logger()

EXPIRE: Final = 0x18
"""XFRM_MSG_EXPIRE: an xfrm_usersa_info, followed by a flag for a hard limit."""
_FLUSH_SAS: Final = 0x1C
_FLUSH_POLICIES: Final = 0x1D
"""XFRM_MSG_FLUSHSA and XFRM_MSG_FLUSHPOLICY."""
_GROUPS: Final = 1 << 1 | 1 << 2 | 1 << 3
"""XFRMNLGRP_EXPIRE, XFRMNLGRP_SA and XFRMNLGRP_POLICY."""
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
"""A classic BPF socket filter that passes only these three message types. The same groups announce new SAs
with their keys, which must not be read here."""
_BUFFER_BYTES: Final = 1 << 16


class Expiries:
    """A listener for XFRM notifications in the network namespace in which it is created.

    It calls `on_soft_limit` once for each SA, and `on_flush` after a flush, both on the event loop. Raise
    NotSupportedHere if the kernel has no such notifications.
    """

    def __init__(self, on_soft_limit: Callable[[], None], on_flush: Callable[[], None]) -> None:
        self._on_soft_limit, self._on_flush = on_soft_limit, on_flush
        self._loop: asyncio.AbstractEventLoop | None = None
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_XFRM)
        try:
            attach_filter(self._socket, b"".join(_STEPS))
            self._socket.bind((0, _GROUPS))
        except OSError as error:
            self._socket.close()
            raise NotSupportedHere(
                f"this kernel cannot report the expiry of SAs: {error.strerror}"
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
            data = memoryview(self._socket.recv(_BUFFER_BYTES))
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            self._on_flush()  # notifications were lost, so reread the SAs
            return
        if any(kind != EXPIRE for kind, *_ in messages_of(data)):
            log.warning("another program flushed the IPsec SAs or policies")
            self._on_flush()
        for spi in expired(data):
            log.warning("an SA has reached its soft limit", spi=f"{spi:#010x}")
            self._on_soft_limit()


def expired(data: memoryview) -> list[int]:
    """Return the SPIs of swarmnet's SAs that a netlink datagram reports as expired."""
    expiries = (body for kind, *_, body in messages_of(data) if kind == EXPIRE and len(body) > SA_INFO_BYTES)
    return [spi for spi in map(is_own, expiries) if spi]
