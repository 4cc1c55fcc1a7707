"""The conntrack tables of a lab's namespaces, and entries that stand for past traffic.

It encodes its own messages, so that a fault in the product's encoding cannot hide from the explorer.
"""

import errno
import socket
import struct
from itertools import count
from pathlib import Path
from typing import Final

from tests.explore.driver.prober import inside

_SETTINGS: Final = Path("/proc/sys/net/netfilter")
_NETLINK_NETFILTER: Final = 12
_NEW, _GET, _DELETE = 0x100, 0x101, 0x102
_REQUEST, _CREATE = 0x1, 0x401
_ORIGINAL, _REPLY, _STATUS, _STATE, _TIMEOUT, _NESTED = 1, 2, 3, 4, 7, 0x8000
_ASSURED: Final = 0b1110
"""The status of a confirmed flow with replies, which a full table does not evict."""
_TIME_WAIT: Final = 7
_LASTS_S: Final = 3600
_CLIENTS, _SERVER = 240 << 24, bytes((198, 51, 100, 1))
"""No packet of a lab has these addresses, so the entries affect no probe."""
_PLACEHOLDER: Final = b"HOST"
_BATCH: Final = 200
_BLOCKS: Final = count(step=1_000_003)
"""The first number of each batch of entries. A number decides the client's address."""


def size(namespace: str) -> int:
    return _setting(namespace, "nf_conntrack_count")


def limit(namespace: str) -> int:
    return _setting(namespace, "nf_conntrack_max")


def top_up(namespace: str, wanted: int) -> range:
    """Add finished TCP connections and UDP flows until the table has that many. Return their numbers."""
    first = next(_BLOCKS)
    numbers = range(first, first + wanted - size(namespace))
    _send_each(namespace, numbers, _NEW, _CREATE)
    return numbers


def remove(namespace: str, numbers: range) -> None:
    _send_each(namespace, numbers, _DELETE, _REQUEST)


def has_udp_flow(namespace: str, client: tuple[str, int], server: tuple[str, int]) -> bool:
    """Report whether the table has an entry with these ends, in either direction."""
    ends = ((socket.inet_aton(address), port.to_bytes(2)) for address, port in (client, server))
    with _netlink(namespace) as netlink:
        netlink.send(_message(_GET, _REQUEST, _tuple(_ORIGINAL, socket.IPPROTO_UDP, *ends)))
        kind, error = struct.unpack_from("=4xH10xi", netlink.recv(9999))
    assert kind == _NEW or error == -errno.ENOENT, error
    return kind == _NEW


def _setting(namespace: str, name: str) -> int:
    with inside(namespace):
        return int((_SETTINGS / name).read_text())


def _netlink(namespace: str) -> socket.socket:
    with inside(namespace):
        return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)


def _send_each(namespace: str, numbers: range, kind: int, flags: int) -> None:
    forms = [_message(kind, flags, _entry(each)) for each in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)]
    with _netlink(namespace) as netlink:
        for at in range(0, len(numbers), _BATCH):
            netlink.send(b"".join(_numbered(forms[each % 2], each) for each in numbers[at : at + _BATCH]))


def _numbered(form: bytes, number: int) -> bytes:
    return form.replace(_PLACEHOLDER, (_CLIENTS + number % (1 << 28)).to_bytes(4))


def _entry(protocol: int) -> bytes:
    client, server = (_PLACEHOLDER, (40_000).to_bytes(2)), (_SERVER, (80).to_bytes(2))
    body = _tuple(_ORIGINAL, protocol, client, server) + _tuple(_REPLY, protocol, server, client)
    body += _item(_TIMEOUT, _LASTS_S.to_bytes(4)) + _item(_STATUS, _ASSURED.to_bytes(4))
    if protocol == socket.IPPROTO_TCP:
        body += _item(_NESTED | _STATE, _item(_NESTED | 1, _item(1, bytes([_TIME_WAIT]))))
    return body


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return struct.pack("=IHH8xB3x", 20 + len(body), kind, flags, socket.AF_INET) + body


def _tuple(direction: int, protocol: int, source: tuple[bytes, bytes], to: tuple[bytes, bytes]) -> bytes:
    addresses = _item(1, source[0]) + _item(2, to[0])
    ports = _item(1, bytes([protocol])) + _item(2, source[1]) + _item(3, to[1])
    return _item(_NESTED | direction, _item(_NESTED | 1, addresses) + _item(_NESTED | 2, ports))


def _item(kind: int, data: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)
