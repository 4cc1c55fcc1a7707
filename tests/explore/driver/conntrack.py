"""The conntrack tables of a lab's namespaces, and entries that stand for past traffic.

It encodes its own messages, so that a fault in the product's encoding cannot hide from the explorer.
"""

from __future__ import annotations

import socket
import struct
from itertools import count
from pathlib import Path
from typing import Final

from tests.explore.driver.prober import inside

_SETTINGS: Final = Path("/proc/sys/net/netfilter")
_NETLINK_NETFILTER: Final = 12
_NEW, _CREATE = 0x100, 0x401
_ORIGINAL, _REPLY, _STATUS, _STATE, _TIMEOUT, _NESTED = 1, 2, 3, 4, 7, 0x8000
_ASSURED: Final = 0b1110
"""The status of a confirmed flow with replies, which a full table does not evict."""
_TIME_WAIT: Final = 7
_LASTS_S: Final = 3600
_CLIENTS, _SERVER = bytes((203, 0, 113)), bytes((198, 51, 100, 1))
"""No packet of a lab has these addresses, so the entries affect no probe."""
_PLACEHOLDER: Final = b"HOST", b"##"
_BATCH: Final = 200
_NUMBERS: Final = count()


def size(namespace: str) -> int:
    with inside(namespace):
        return int((_SETTINGS / "nf_conntrack_count").read_text())


def top_up(namespace: str, wanted: int) -> None:
    """Add finished TCP connections and UDP flows until the table has that many entries."""
    missing = wanted - size(namespace)
    forms = _creation(socket.IPPROTO_TCP), _creation(socket.IPPROTO_UDP)
    with _netlink(namespace) as netlink:
        for done in range(0, missing, _BATCH):
            netlink.send(b"".join(_with_new_client(forms[e % 2]) for e in range(min(_BATCH, missing - done))))


def _netlink(namespace: str) -> socket.socket:
    with inside(namespace):
        return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)


def _with_new_client(form: bytes) -> bytes:
    host, port = divmod(next(_NUMBERS), 1 << 16)
    address = _CLIENTS + bytes([host % 256])
    return form.replace(_PLACEHOLDER[0], address).replace(_PLACEHOLDER[1], port.to_bytes(2))


def _creation(protocol: int) -> bytes:
    server = _SERVER, (80).to_bytes(2)
    body = _tuple(_ORIGINAL, protocol, _PLACEHOLDER, server) + _tuple(_REPLY, protocol, server, _PLACEHOLDER)
    body += _item(_TIMEOUT, _LASTS_S.to_bytes(4)) + _item(_STATUS, _ASSURED.to_bytes(4))
    if protocol == socket.IPPROTO_TCP:
        body += _item(_NESTED | _STATE, _item(_NESTED | 1, _item(1, bytes([_TIME_WAIT]))))
    return _message(_NEW, _CREATE, body)


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return struct.pack("=IHH8xB3x", 20 + len(body), kind, flags, socket.AF_INET) + body


def _tuple(direction: int, protocol: int, source: tuple[bytes, bytes], to: tuple[bytes, bytes]) -> bytes:
    addresses = _item(1, source[0]) + _item(2, to[0])
    ports = _item(1, bytes([protocol])) + _item(2, source[1]) + _item(3, to[1])
    return _item(_NESTED | direction, _item(_NESTED | 1, addresses) + _item(_NESTED | 2, ports))


def _item(kind: int, data: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)
