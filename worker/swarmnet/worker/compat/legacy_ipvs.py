"""What release 0.1.0 left in tasks' namespaces: IPVS for TCP to virtual addresses, if the kernel had it.

Rules marked such packets and kept the kernel from tracking them. Their connections are handed to the other
translation, each with the target that it has, so an upgrade ends none. This module goes when nobody upgrades
from that release any more.

Numbers are of linux/ip_vs.h, linux/genetlink.h and linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.worker.network.firewall import libnftables, xtables
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import (
    AF_INET,
    CREATE,
    EXCL,
    NETLINK_GENERIC,
    NETLINK_NETFILTER,
    Message,
    Netlink,
    attribute,
    attributes,
    nested,
    number,
    text,
    u8,
)

_MARK, _MARKS = "ipvs-", "swarmnet-marks"
_CONNECTIONS: Final = Path("/proc/thread-self/net/ip_vs_conn")
_OVER: Final = ("TIME_WAIT", "CLOSE", "NONE")
_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_FLUSH: Final = 17
_PROTOCOL_STATE, _TIMEOUT, _STATUS, _NAT_DESTINATION = 4, 7, 3, 13
_TCP, _STATE, _FLAGS, _REPLY_FLAGS = 1, 1, 4, 5
_ESTABLISHED: Final = 3
_LIBERAL: Final = b"\x08\x08"
"""Nobody knows the windows that its ends have told each other."""
_SEEN_AND_ASSURED: Final = 1 << 1 | 1 << 2 | 1 << 3
_IDLE_S: Final = 5 * 24 * 3600
_TRIES: Final = 10
"""An answer that comes between two messages takes the place of the connection that it belongs to."""


class Connection(NamedTuple):
    """A TCP connection: each end as the kernel has it in packets, address and port."""

    client: bytes
    virtual: bytes
    target: bytes


def was_used(names: Iterable[str]) -> bool:
    """Whether a namespace has chains with the names that came with IPVS."""
    return any(each.startswith(_MARK) for each in names)


def clear() -> None:
    """Removes IPVS from the calling thread's network namespace. The other translation is there already."""
    if not _CONNECTIONS.exists():
        return
    handed_over = _connections()
    _hand_over(handed_over)
    _clear_marks()
    _hand_over(_connections() - handed_over)  # those that began meanwhile
    with closing(Netlink(NETLINK_GENERIC)) as netlink:
        netlink.execute(Message(_family(netlink), _header(_FLUSH)))


def _clear_marks() -> None:
    if "raw" in xtables.IPV4.used_tables():
        xtables.replace("raw", {})
    with suppress(OSError):  # a kernel, or a host, without nftables has none there
        libnftables.run(f"add table ip {_MARKS}\ndelete table ip {_MARKS}")


def _connections() -> set[Connection]:
    rows = (line.split() for line in _CONNECTIONS.read_text().splitlines()[1:])
    return {
        Connection(*(bytes.fromhex(row[at] + row[at + 1]) for at in (1, 3, 5)))
        for row in rows
        if row[0] == "TCP" and len(row[1]) == 8 and row[7] not in _OVER
    }


def _hand_over(connections: Collection[Connection]) -> None:
    with closing(Netlink(NETLINK_NETFILTER)) as netlink:
        left = list(connections)
        for _ in range(_TRIES):
            messages = [message for each in left for message in (_forget_answers(each), _tracked(each))]
            answers = netlink.batch(messages)[1::2]
            left = [each for each, refusal in zip(left, answers, strict=True) if refusal is not None]
            if not left:
                return


def _forget_answers(of: Connection) -> Message:
    """The kernel tracks them as a connection of their own."""
    return Message(
        conntrack.DELETE, conntrack.header(AF_INET) + _tuple(conntrack.ORIGINAL, of.target, of.client)
    )


def _tracked(connection: Connection) -> Message:
    client, virtual, target = connection
    state = nested(
        _TCP, u8(_STATE, _ESTABLISHED), attribute(_FLAGS, _LIBERAL), attribute(_REPLY_FLAGS, _LIBERAL)
    )
    return Message(
        conntrack.NEW,
        conntrack.header(AF_INET)
        + _tuple(conntrack.ORIGINAL, client, virtual)
        + _tuple(conntrack.REPLY, virtual, client)
        + nested(_NAT_DESTINATION, attribute(1, target[:4]), attribute(2, target[:4]))
        + nested(_PROTOCOL_STATE, state)
        + attribute(_TIMEOUT, struct.pack("!I", _IDLE_S))
        + attribute(_STATUS, struct.pack("!I", _SEEN_AND_ASSURED)),
        CREATE | EXCL,
    )


def _tuple(kind: int, source: bytes, destination: bytes) -> bytes:
    return nested(
        kind,
        nested(
            conntrack.ADDRESSES,
            attribute(conntrack.SOURCE, source[:4]),
            attribute(conntrack.DESTINATION, destination[:4]),
        ),
        nested(
            conntrack.PROTOCOL,
            u8(conntrack.NUMBER, socket.IPPROTO_TCP),
            attribute(conntrack.SOURCE_PORT, source[4:]),
            attribute(conntrack.DESTINATION_PORT, destination[4:]),
        ),
    )


def _family(netlink: Netlink) -> int:
    """The number of this kernel's IPVS among the families of generic netlink."""
    (answer,) = netlink.ask(_CONTROLLER, _header(_GET_FAMILY) + text(_FAMILY_NAME, "IPVS"))
    return number(attributes(answer[4:]), _FAMILY_ID)


def _header(command: int) -> bytes:
    return struct.pack("=BBH", command, 1, 0)
