"""Migration from IPVS, which release 0.1.0 used for TCP to virtual IPs where the kernel had it.

Its rules marked these packets and exempted them from conntrack. Each open connection is turned into a
conntrack entry with the same backend, so an upgrade breaks none. Remove this module when upgrades from 0.1.0
are no longer supported.

Constants are from linux/ip_vs.h, linux/genetlink.h and linux/netfilter/nfnetlink_conntrack.h.
"""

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
_CLOSED_STATES: Final = ("TIME_WAIT", "CLOSE", "NONE")
_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_FLUSH: Final = 17
_PROTOCOL_STATE, _TIMEOUT, _STATUS, _NAT_DESTINATION = 4, 7, 3, 13
_TCP, _STATE, _FLAGS, _REPLY_FLAGS = 1, 1, 4, 5
_ESTABLISHED: Final = 3
_LIBERAL: Final = b"\x08\x08"
"""The flag that turns off TCP window checks, because the windows of these connections are unknown."""
_SEEN_AND_ASSURED: Final = 1 << 1 | 1 << 2 | 1 << 3
_IDLE_S: Final = 5 * 24 * 3600
_TRIES: Final = 10
"""A reply that arrives between the delete and the create gets its own entry, which blocks the create."""


class Connection(NamedTuple):
    """A TCP connection through IPVS. Each field is a packed address and port."""

    client: bytes
    virtual: bytes
    target: bytes


def was_used(names: Iterable[str]) -> bool:
    """Report whether a namespace's firewall chain names show that release 0.1.0 set up IPVS there."""
    return any(each.startswith(_MARK) for each in names)


def clear() -> None:
    """Remove IPVS from the calling thread's network namespace, and move its connections to conntrack."""
    if not _CONNECTIONS.exists():
        return
    migrated = _connections()
    _migrate(migrated)
    _clear_marks()
    _migrate(_connections() - migrated)  # connections opened in the meantime
    with closing(Netlink(NETLINK_GENERIC)) as netlink:
        netlink.execute(Message(_family(netlink), _header(_FLUSH)))


def _clear_marks() -> None:
    if "raw" in xtables.IPV4.used_tables():
        xtables.replace("raw", {})
    with suppress(OSError):  # without nftables there is no such table
        libnftables.run(f"add table ip {_MARKS}\ndelete table ip {_MARKS}")


def _connections() -> set[Connection]:
    rows = (line.split() for line in _CONNECTIONS.read_text().splitlines()[1:])
    return {
        Connection(*(bytes.fromhex(row[at] + row[at + 1]) for at in (1, 3, 5)))
        for row in rows
        if row[0] == "TCP" and len(row[1]) == 8 and row[7] not in _CLOSED_STATES
    }


def _migrate(connections: Collection[Connection]) -> None:
    with closing(Netlink(NETLINK_NETFILTER)) as netlink:
        left = list(connections)
        for _ in range(_TRIES):
            messages = [
                message for each in left for message in (_delete_reply_entry(each), _create_entry(each))
            ]
            answers = netlink.batch(messages)[1::2]
            left = [each for each, refusal in zip(left, answers, strict=True) if refusal is not None]
            if not left:
                return


def _delete_reply_entry(of: Connection) -> Message:
    """Return the netlink request that deletes the conntrack entry for an IPVS connection's replies."""
    return Message(
        conntrack.DELETE, conntrack.header(AF_INET) + _tuple(conntrack.ORIGINAL, of.target, of.client)
    )


def _create_entry(connection: Connection) -> Message:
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
    """Return the generic netlink family ID of IPVS."""
    (answer,) = netlink.ask(_CONTROLLER, _header(_GET_FAMILY) + text(_FAMILY_NAME, "IPVS"))
    return number(attributes(answer[4:]), _FAMILY_ID)


def _header(command: int) -> bytes:
    return struct.pack("=BBH", command, 1, 0)
