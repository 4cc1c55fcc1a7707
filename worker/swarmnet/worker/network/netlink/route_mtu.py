"""The MTU of all routes through a link, which limits what it sends but not what it accepts.

The MTU is locked. Otherwise IPv6 would raise it with the link's, and forwarded packets would ignore it.
Constants are from linux/rtnetlink.h.
"""

import struct
from collections import Counter, defaultdict
from typing import Final, NamedTuple

from swarmnet.worker.network.netlink import netlink as nl
from swarmnet.worker.network.netlink.netlink import Message, Netlink
from swarmnet.worker.network.netlink.rtnetlink import GET_ROUTE, NEW_ROUTE

MIXED: Final = -1
_HEADER: Final = struct.Struct("=8BI")
_TO, _LINK, _PRIORITY, _METRICS, _CACHE_INFO, _TABLE, _NEXT_HOP_ID = 1, 4, 6, 8, 12, 15, 30
_LOCK, _MTU = 1, 2
_MTU_IS_LOCKED: Final = 1 << _MTU
_UNICAST, _LOCAL_TABLE, _ON_LINK, _CLONED = 1, 255, 4, 0x200


class _Route(NamedTuple):
    header: tuple[int, ...]
    attributes: dict[int, memoryview]
    metrics: dict[int, memoryview]

    @property
    def mtu(self) -> int:
        return nl.number(self.metrics, _MTU)

    @property
    def limit(self) -> int:
        """The MTU if it is locked, or else 0."""
        return self.mtu if nl.number(self.metrics, _LOCK) & _MTU_IS_LOCKED else 0

    @property
    def key(self) -> tuple[object, ...]:
        """The fields by which the kernel finds the route to replace."""
        return *self.header[:4], *(bytes(self.attributes.get(each, b"")) for each in (_TO, _PRIORITY, _TABLE))


def metrics(mtu: int) -> bytes:
    """Return the attribute that limits a new route to `mtu`, or nothing for 0."""
    return nl.attribute(_METRICS, nl.u32(_LOCK, _MTU_IS_LOCKED) + nl.u32(_MTU, mtu)) if mtu else b""


def read_limits(netlink: Netlink) -> dict[int, int]:
    """Return the limit of each link's routes by its index: 0 if there is none, MIXED if they differ."""
    limits = defaultdict[int, set[int]](set)
    for route in _routes(netlink):
        limits[nl.number(route.attributes, _LINK)].add(route.limit)
    return {link: each.pop() if len(each) == 1 else MIXED for link, each in limits.items()}


def limit(netlink: Netlink, link: int, mtu: int, former: int | None = None) -> None:
    """Limit the routes through a link to `mtu`, or with 0 remove the limit. Raise NetlinkError.

    With `former`, the limit that was set before, a route keeps a lower MTU that another program gave it.
    """
    messages = []
    for route in _routes(netlink):
        if nl.number(route.attributes, _LINK) == link and route.limit != mtu:
            is_ours = former is None or 0 < route.limit == former
            if is_ours or (mtu and not 0 < route.mtu <= mtu):
                messages.append(_limited(route, mtu))
    for error in netlink.batch(messages):
        if error is not None and not error.missing:  # its owner has just deleted it
            raise error


def _routes(netlink: Netlink) -> list[_Route]:
    """Return the unicast routes that can be replaced one by one."""
    found = []
    for family in (nl.AF_INET, nl.AF_INET6):
        for body in netlink.dump(GET_ROUTE, _HEADER.pack(family, 0, 0, 0, 0, 0, 0, _UNICAST, 0)):
            header, attributes = _HEADER.unpack_from(body), nl.attributes(body[_HEADER.size :])
            of_family, _, _, _, table, _, _, kind, flags = header
            if (of_family, kind) == (family, _UNICAST) and table != _LOCAL_TABLE and not flags & _CLONED:
                found.append(_Route(header, attributes, nl.attributes(attributes.get(_METRICS, body[:0]))))
    keys = Counter(each.key for each in found)
    return [each for each in found if keys[each.key] == 1 and _NEXT_HOP_ID not in each.attributes]


def _limited(route: _Route, mtu: int) -> Message:
    locks = nl.number(route.metrics, _LOCK) & ~_MTU_IS_LOCKED | (_MTU_IS_LOCKED if mtu else 0)
    values = [nl.attribute(kind, bytes(e)) for kind, e in route.metrics.items() if kind not in (_LOCK, _MTU)]
    values += [nl.u32(kind, number) for kind, number in ((_LOCK, locks), (_MTU, mtu)) if number]
    kept = [
        nl.attribute(k, bytes(e)) for k, e in route.attributes.items() if k not in (_METRICS, _CACHE_INFO)
    ]
    kept += [nl.attribute(_METRICS, b"".join(values))] if values else []
    *header, flags = route.header
    return Message(NEW_ROUTE, _HEADER.pack(*header, flags & _ON_LINK) + b"".join(kept), nl.REPLACE)
