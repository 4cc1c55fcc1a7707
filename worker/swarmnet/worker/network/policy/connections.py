"""The TCP and UDP sockets of a sandbox, from /proc/net."""

import struct
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final

from swarmnet.core.network.enforcement.open_connections import TCP, UDP, Socket

_TABLES: Final = {"tcp": TCP, "udp": UDP, "tcp6": TCP, "udp6": UDP}
_TIME_WAIT: Final = "06"


def sockets_of(
    entered: Callable[[], AbstractContextManager[None]], *, only_udp: bool = False
) -> list[Socket]:
    """Return a namespace's sockets. Listing those of TCP walks all connections of the host."""
    sockets = set()
    with suppress(OSError), entered():  # it may not exist yet, or have no IPv6
        for table, protocol in ((name, e) for name, e in _TABLES.items() if e == UDP or not only_udp):
            for line in Path("/proc/thread-self/net", table).read_text().splitlines()[1:]:
                _, own, far, state, _ = line.split(maxsplit=4)
                peer, peer_port = far.split(":")
                if state != _TIME_WAIT:
                    sockets.add(
                        Socket(protocol, int(own.partition(":")[2], 16), _packed(peer), int(peer_port, 16))
                    )
    return list(sockets)


def _packed(text: str) -> bytes:
    """Decode an address that the kernel printed as 32-bit words in host order."""
    packed = b"".join(struct.pack("=I", int(text[at : at + 8], 16)) for at in range(0, len(text), 8))
    address = ip_address(packed)
    return packed[-4:] if isinstance(address, IPv6Address) and address.ipv4_mapped else packed
