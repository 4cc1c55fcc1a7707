"""The destinations of the host's routes (linux/rtnetlink.h), decoded by hand: a router has a million."""

import struct
import sys
from typing import Final

from swarmnet.worker.network.netlink.netlink import AF_INET, AF_INET6, Netlink, address_text
from swarmnet.worker.network.netlink.reader import Reader

_GET: Final = 26
_HEADER: Final = struct.Struct("=BB6xI")
"""struct rtmsg: the family, the destination's prefix length and the flags."""
_TO, _LINK = 1, 4


def list_destinations(netlink: Netlink, but: int = 0) -> set[str]:
    """Return the destination subnets of all routes, except default routes and those via link `but`."""
    read, link = Reader(_HEADER, _TO, _LINK), but.to_bytes(4, sys.byteorder)
    distinct = {  # every link has the same IPv6 routes, and formatting one is slow
        (bytes(to), length)
        for family in (AF_INET, AF_INET6)
        for _, length, _, to, over in map(read, netlink.dump(_GET, _HEADER.pack(family, 0, 0)))
        if length and to and over != link
    }
    return {f"{address_text(to)}/{length}" for to, length in distinct}
