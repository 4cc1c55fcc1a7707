"""Reuse of what was read from a network namespace, until the kernel reports a change there."""

import select
import socket
from collections.abc import Callable
from typing import Any, Final

from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink

_GROUPS: Final = 0x1 | 0x8 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 0x40000
"""RTMGRP_LINK and TC, and IFADDR, ROUTE and RULE of both IP versions (linux/rtnetlink.h)."""
_NEIGHBOURS: Final = 0x4
"""RTMGRP_NEIGH. It is optional, because any traffic changes a sandbox's neighbour table."""


class RouteCache:
    """Results of reading the links, addresses, routes, tc filters and neighbours of this thread's namespace.

    The subscription precedes every read, so no change is missed. Notifications are never received: the first
    one makes the cache stale for good.
    """

    def __init__(self, *, neighbours: bool) -> None:
        self.results: dict[Callable[[Netlink], Any], Any] = {}
        self._events = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_ROUTE)
        self._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        self._events.bind((0, _GROUPS | _NEIGHBOURS if neighbours else _GROUPS))
        self._poll = select.poll()
        self._poll.register(self._events, select.POLLIN)

    def is_stale(self) -> bool:
        return bool(self._poll.poll(0))

    def close(self) -> None:
        self._events.close()
