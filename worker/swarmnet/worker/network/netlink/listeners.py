"""What waits for packets in a network namespace, asked of the kernel as ss(8) does it: sock_diag(7).

It goes through the sockets that listen. /proc/net/tcp would cost more with every connection of the host.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from contextlib import closing
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import AF_INET, AF_INET6, Netlink, address_text

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_REQUEST: Final = struct.Struct("=BBxxI48x")
_ANSWER: Final = struct.Struct("!B3xHH16s16s")
"""Family, own and other port, own and other address: the beginning of an inet_diag_msg."""
_KINDS: Final = {"tcp": (6, 1 << 10), "udp": (17, 1 << 7)}
"""Numbers of the protocol, and of the state of sockets that wait for anybody."""


class Listener(NamedTuple):
    protocol: str
    port: int
    is_loopback: bool
    """Only the namespace itself reaches it."""


def listeners(protocols: Collection[str]) -> frozenset[Listener]:
    """The sockets of "tcp" and "udp" that wait for anybody in the calling thread's network namespace. OSError
    where the kernel cannot tell."""
    sockets = set()
    with closing(Netlink(_NETLINK_SOCK_DIAG)) as netlink:
        for protocol in protocols:
            number, states = _KINDS[protocol]
            for family in (AF_INET, AF_INET6):
                for body in netlink.dump(_SOCK_DIAG_BY_FAMILY, _REQUEST.pack(family, number, states)):
                    _, port, other, own, _ = _ANSWER.unpack_from(body)
                    address = ip_address(address_text(own[:4] if family == AF_INET else own))
                    if not other:
                        sockets.add(Listener(protocol, port, address.is_loopback))
    return frozenset(sockets)
