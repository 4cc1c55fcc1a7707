"""Conntrack entries for the TCP connections that a sandbox accepted before it tracked any.

Without them, conntrack takes whichever end sends next for the client. Constants are from
linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final, TypeAlias

from swarmnet.worker.network.netlink import conntrack as ct
from swarmnet.worker.network.netlink.netlink import CREATE, EXCL, Message, Netlink, attribute, nested, u8

_End: TypeAlias = tuple[bytes, bytes]
"""A packed address and port."""
_OPEN, _LISTENING = ("01", "03", "08"), "0A"
"""Socket states: established, SYN received and half-closed; and listening."""
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"
_STATUS, _PROTOCOL_STATE, _TIMEOUT = 3, 4, 7
_TCP, _STATE, _FLAGS, _REPLY_FLAGS = 1, 1, 4, 5
_ESTABLISHED, _NO_WINDOW_CHECKS, _SEEN_AND_ASSURED, _IDLE_S = 3, b"\x08\x08", 0b1110, 2_000_000


def track_accepted(netlink: Netlink, addresses: Collection[str]) -> None:
    """Add the missing entries for connections to these addresses in the calling thread's namespace."""
    sockets, own = list(_sockets()), {ip_address(each).packed for each in addresses}
    servers = {(ip, local[1]) for local, _, state in sockets if state == _LISTENING for ip in own}
    netlink.batch(
        [_entry(far, local) for local, far, state in sockets if state in _OPEN and local in servers]
    )


def _sockets() -> Iterator[tuple[_End, _End, str]]:
    for path in filter(Path.exists, (Path("/proc/thread-self/net", name) for name in ("tcp", "tcp6"))):
        for _, local, remote, state, *_rest in map(str.split, path.read_text().splitlines()[1:]):
            yield _parse(local), _parse(remote), state


def _parse(text: str) -> _End:
    words, port = map(bytes.fromhex, text.split(":"))
    address = b"".join(struct.pack("=I", *word) for word in struct.iter_unpack("!I", words))
    return address.removeprefix(_IPV4_MAPPED), port


def _entry(client: _End, server: _End) -> Message:
    flags = (attribute(each, _NO_WINDOW_CHECKS) for each in (_FLAGS, _REPLY_FLAGS))
    return Message(
        ct.NEW,
        ct.header(socket.AF_INET if len(client[0]) == 4 else socket.AF_INET6)
        + nested(ct.ORIGINAL, _tuple(client, server))
        + nested(ct.REPLY, _tuple(server, client))
        + nested(_PROTOCOL_STATE, nested(_TCP, u8(_STATE, _ESTABLISHED), *flags))
        + attribute(_TIMEOUT, struct.pack("!I", _IDLE_S))
        + attribute(_STATUS, struct.pack("!I", _SEEN_AND_ASSURED)),
        CREATE | EXCL,
    )


def _tuple(source: _End, to: _End) -> bytes:
    ipv6 = 0 if len(source[0]) == 4 else 2  # its attributes follow the two of IPv4
    addresses = attribute(ct.SOURCE + ipv6, source[0]), attribute(ct.DESTINATION + ipv6, to[0])
    ports = attribute(ct.SOURCE_PORT, source[1]), attribute(ct.DESTINATION_PORT, to[1])
    return nested(ct.ADDRESSES, *addresses) + nested(ct.PROTOCOL, u8(ct.NUMBER, socket.IPPROTO_TCP), *ports)
