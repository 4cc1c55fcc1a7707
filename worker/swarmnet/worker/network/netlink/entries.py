"""ARP and forwarding entries as rtnetlink messages (linux/neighbour.h), packed by hand for speed."""

import struct
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink.netlink import (
    AF_INET,
    AF_INET6,
    CREATE,
    REPLACE,
    Message,
    Netlink,
    address_text,
    family_of,
    packed,
)
from swarmnet.worker.network.netlink.reader import Reader

_NEW: Final = 28
_DELETE: Final = 29
_GET: Final = 30
_AF_BRIDGE: Final = 7
_IP, _MAC, _MASTER = 1, 2, 9
_SELF, _TO_MASTER = 0x02, 0x04
_PERMANENT, _STATIC = 0x80, 0x42
"""_STATIC is NOARP | REACHABLE. To a bridge, PERMANENT would mean one of its own addresses."""
_LASTING: Final = frozenset({_PERMANENT, _STATIC, 0x40, _PERMANENT | 0x40})
"""The states of entries that were configured, not learned. 0x40 is NOARP."""
_HEADER: Final = struct.Struct("=B3xiHBB")
_IP_HEADS: Final = {
    AF_INET: struct.pack("=HH", 8, _IP),
    AF_INET6: struct.pack("=HH", 20, _IP),
}
_MAC_HEAD: Final = struct.pack("=HH", 10, _MAC)


class Neighbour(NamedTuple):
    """An ARP entry, or a forwarding entry whose `ip` is the remote VTEP. `link` is the link's index."""

    link: int
    ip: str
    mac: str
    master: bool
    static: bool


def raw_mac(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def _head(family: int, index: int, state: int, flags: int) -> bytes:
    return _HEADER.pack(family, index, state, flags, 0)


def _ip_of(address: str) -> bytes:
    return _IP_HEADS[family_of(address)] + packed(address)


def _mac_of(mac: str) -> bytes:
    return _MAC_HEAD + raw_mac(mac) + b"\0\0"


def new_arp(index: int, ip: str, mac: str) -> Message:
    body = _head(family_of(ip), index, _PERMANENT, 0)
    return Message(_NEW, body + _ip_of(ip) + _mac_of(mac), CREATE | REPLACE)


def delete_arp(index: int, ip: str) -> Message:
    return Message(_DELETE, _head(family_of(ip), index, 0, 0) + _ip_of(ip))


def new_remote_mac(index: int, mac: str, vtep: str, *, in_bridge: bool = True) -> Message:
    """Return the message that forwards a MAC to `vtep` in a VXLAN device, and to the device in its bridge."""
    body = _head(_AF_BRIDGE, index, _STATIC, _SELF | _TO_MASTER * in_bridge)
    return Message(_NEW, body + _mac_of(mac) + _ip_of(vtep), CREATE | REPLACE)


def delete_remote_mac(index: int, mac: str, *, in_bridge: bool = True) -> Message:
    return Message(_DELETE, _head(_AF_BRIDGE, index, 0, _SELF | _TO_MASTER * in_bridge) + _mac_of(mac))


def delete_mac(entry: Neighbour) -> Message:
    """Return the message that deletes a forwarding entry that `list_macs` returned."""
    flags = _TO_MASTER if entry.master else _SELF
    return Message(_DELETE, _head(_AF_BRIDGE, entry.link, 0, flags) + _mac_of(entry.mac))


def new_local_mac(index: int, mac: str) -> Message:
    """Return the message that adds a static bridge entry for a MAC at the port `index`."""
    body = _head(_AF_BRIDGE, index, _STATIC, _TO_MASTER)
    return Message(_NEW, body + _mac_of(mac), CREATE | REPLACE)


def list_arp(netlink: Netlink) -> list[Neighbour]:
    """Return the IPv4 and IPv6 neighbour entries."""
    return [*_neighbours(netlink, AF_INET), *_neighbours(netlink, AF_INET6)]


def list_macs(netlink: Netlink) -> list[Neighbour]:
    """Return the forwarding entries of bridges and VXLAN devices."""
    return _neighbours(netlink, _AF_BRIDGE)


def _neighbours(netlink: Netlink, family: int) -> list[Neighbour]:
    read = Reader(_HEADER, _IP, _MAC, _MASTER)
    return [
        Neighbour(index, address_text(ip) if ip else "", mac.hex(":"), bool(master), state in _LASTING)
        for _, index, state, _, _, ip, mac, master in map(read, netlink.dump(_GET, _head(family, 0, 0, 0)))
    ]
