"""The listening sockets of a network namespace, read by sock_diag(7) as ss(8) does.

Unlike /proc/net/tcp, the cost does not grow with the host's open connections.
"""

import struct
from collections.abc import Collection, Iterator
from contextlib import closing
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import AF_INET, AF_INET6, Netlink, address_text

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_REQUEST: Final = struct.Struct("=BBxxI48x")
_ANSWER: Final = struct.Struct("!B3xHH16s16s")
"""The start of inet_diag_msg: family, local and remote port, local and remote address."""
_KINDS: Final = {"tcp": (6, 1 << 10), "udp": (17, 1 << 7)}
"""The protocol number, and the state mask of listening or unconnected sockets."""


class Listener(NamedTuple):
    protocol: str
    port: int
    is_loopback: bool
    """The socket is bound to a loopback address, so only its own namespace can reach it."""


def listeners(protocols: Collection[str]) -> frozenset[Listener]:
    """Return the listening "tcp" or "udp" sockets in the calling thread's network namespace.

    Raise OSError if the kernel has no sock_diag.
    """
    return frozenset(Listener(kind, port, address.is_loopback) for kind, port, address in _sockets(protocols))


def bound_addresses(port: int) -> list[str]:
    """Return the addresses at which a TCP port listens, without wildcards. Raise OSError like `listeners`."""
    return [
        str(address) for _, own, address in _sockets(["tcp"]) if own == port and not address.is_unspecified
    ]


def _sockets(protocols: Collection[str]) -> Iterator[tuple[str, int, IPv4Address | IPv6Address]]:
    with closing(Netlink(_NETLINK_SOCK_DIAG)) as netlink:
        for protocol in protocols:
            number, states = _KINDS[protocol]
            for family in (AF_INET, AF_INET6):
                for body in netlink.dump(_SOCK_DIAG_BY_FAMILY, _REQUEST.pack(family, number, states)):
                    _, port, other, own, _ = _ANSWER.unpack_from(body)
                    address = ip_address(address_text(own[:4] if family == AF_INET else own))
                    if not other:
                        yield protocol, port, address
