"""The routing rules in another runtime's namespace (linux/fib_rules.h).

    900   to a network's subnet      the main table, without its wider routes
    901   to a network's subnet      unreachable
    902   from an overlay address    unreachable
    903   from the egress address    table 101, whose default route is the egress interface
    904   from a published UDP port  table 101, since a server on the wildcard address has no source yet

Rules outlast interfaces, so a network's packets never follow a default route. Unreachable routes would do the
same, but Docker refuses an address that any route covers.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import Final

import structlog

from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.worker.network.netlink import netlink as nl
from swarmnet.worker.network.netlink.netlink import Message, Netlink, attribute, packed, u32

log = structlog.get_logger()

EGRESS_METRIC: Final = 10000
"""Higher than that of any runtime's default route, which so wins whether it is added earlier or later."""
_NEW_ROUTE, _NEW_RULE, _DELETE_RULE = 24, 32, 33
_HEADER: Final = struct.Struct("=8BI")
"""struct rtmsg, and struct fib_rule_hdr."""
_FIRST: Final = 900
_TABLE, _MAIN_TABLE = 101, 254
_BY_BOOT, _UNICAST, _ON_LINK, _LOOK_UP, _UNREACHABLE = 3, 1, 4, 1, 7
_TO, _FROM, _LINK, _GATEWAY, _PRIORITY, _SUPPRESS, _PROTOCOL, _SOURCE_PORTS = 1, 2, 4, 5, 6, 14, 22, 23


def default_routes(link: int, gateway: str) -> Iterator[Message]:
    """Yield the messages that add the egress interface's default routes."""
    through = u32(_LINK, link) + attribute(_GATEWAY, packed(gateway)) + u32(_PRIORITY, EGRESS_METRIC)
    for table in (_MAIN_TABLE, _TABLE):
        header = _HEADER.pack(nl.family_of(gateway), 0, 0, 0, table, _BY_BOOT, 0, _UNICAST, _ON_LINK)
        yield Message(_NEW_ROUTE, header + through, nl.CREATE | nl.REPLACE)


def change_rules(netlink: Netlink, before: Iterable[Interface], after: Iterable[Interface]) -> None:
    """Replace the rules of one set of interfaces with those of another. Raise NetlinkError."""
    old, new = (dict.fromkeys(rule for each in of for rule in _rules(each)) for of in (before, after))
    changes = [Message(_NEW_RULE, each, nl.CREATE | nl.EXCL) for each in new if each not in old]
    changes += (Message(_DELETE_RULE, each) for each in reversed(old) if each not in new)
    errors = {each.errno: each for each in netlink.batch(changes) if each is not None} if changes else {}
    for number, error in errors.items():
        if number in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT):
            log.warning("no policy routing: a container's packets may leave by the wrong interface")
        elif number not in (errno.EEXIST, errno.ENOENT):
            raise error


def _rules(interface: Interface) -> Iterator[bytes]:
    is_egress = interface.network == EGRESS
    for cidr in () if is_egress else (*interface.addresses, *interface.routes):
        subnet = ip_network(cidr, strict=False)
        to, bits = attribute(_TO, subnet.network_address.packed), subnet.prefixlen
        yield _rule(0, cidr, _MAIN_TABLE, to + u32(_SUPPRESS, bits - 1), to_bits=bits)
        yield _rule(1, cidr, 0, to, to_bits=bits)
    for cidr in interface.addresses:
        own = packed(cidr.partition("/")[0])
        offset, table = (3, _TABLE) if is_egress else (2, 0)
        yield _rule(offset, cidr, table, attribute(_FROM, own), from_bits=8 * len(own))
        for port in interface.udp_ports:
            match = nl.u8(_PROTOCOL, socket.IPPROTO_UDP)
            match += attribute(_SOURCE_PORTS, struct.pack("=HH", port, port))
            yield _rule(4, cidr, _MAIN_TABLE, match + u32(_SUPPRESS, 0))  # for the runtime's own subnets
            yield _rule(4, cidr, _TABLE, match)


def _rule(offset: int, cidr: str, table: int, match: bytes, *, to_bits: int = 0, from_bits: int = 0) -> bytes:
    action = _LOOK_UP if table else _UNREACHABLE
    header = _HEADER.pack(nl.family_of(cidr), to_bits, from_bits, 0, table, 0, 0, action, 0)
    return header + u32(_PRIORITY, _FIRST + offset) + match
