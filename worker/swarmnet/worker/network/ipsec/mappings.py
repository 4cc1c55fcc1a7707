"""The kernel's reports of ESP in UDP that came from another port than its SA names (XFRM_MSG_MAPPING).

The kernel reports a packet only after its replay and integrity checks, and does so until the SA is updated.
"""

import errno
import socket
import struct
from typing import Final

from swarmnet.core.network.keys.derivation import split_spi
from swarmnet.worker.network.netlink.netlink import AF_INET, NETLINK_XFRM, address_text, messages_of

_GROUP: Final = 1 << 7
_MAPPING: Final = struct.Struct("=16x4sH2xI16s16s2x2s")
"""xfrm_user_mapping: the SPI, family, reqid, old and new source address, and new source port."""
_MAX_READS: Final = 512


class Mappings:
    """A listener in the network namespace in which it is created. Raise OSError without XFRM."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_XFRM)
        try:
            self._socket.bind((0, _GROUP))
        except OSError:
            self._socket.close()
            raise

    def take(self) -> dict[str, int]:
        """Return the latest source port of each peer that was reported since the last call, by address."""
        ports = {}
        for _ in range(_MAX_READS):
            try:
                data = memoryview(self._socket.recv(4096))
            except OSError as error:
                if error.errno == errno.ENOBUFS:  # the next packet repeats a lost report
                    continue
                break
            for *_, body in messages_of(data):
                spi, family, reqid, before, source, port = _MAPPING.unpack_from(body)
                size = 4 if family == AF_INET else 16  # the kernel does not clear the rest
                # Not for lanes or other programs' SAs. Only the managers can give a peer another address.
                if split_spi(int.from_bytes(spi))[0] == reqid and before[:size] == source[:size]:
                    ports[address_text(source[:size])] = int.from_bytes(port)
        return ports

    def close(self) -> None:
        self._socket.close()
