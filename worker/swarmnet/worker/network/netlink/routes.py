"""Where the host's routes lead, read by hand: a router has a million of them.

Numbers are of linux/rtnetlink.h.
"""

from __future__ import annotations

import struct
import sys
from typing import Final

from swarmnet.worker.network.netlink.netlink import AF_INET, AF_INET6, Netlink, address_text
from swarmnet.worker.network.netlink.reader import Reader

_GET: Final = 26
_HEADER: Final = struct.Struct("=BB6xI")
"""The family, and the length of the destination's prefix."""
_TO, _LINK = 1, 4


def list_destinations(netlink: Netlink, but: int = 0) -> set[str]:
    """Subnets that a route of any table leads to, default routes aside, and those over the link `but`."""
    read, link = Reader(_HEADER, _TO, _LINK), but.to_bytes(4, sys.byteorder)
    return {
        f"{address_text(to)}/{length}"
        for family in (AF_INET, AF_INET6)
        for _, length, _, to, over in map(read, netlink.dump(_GET, _HEADER.pack(family, 0, 0)))
        if length and to and over != link
    }
