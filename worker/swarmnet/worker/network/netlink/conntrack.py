"""What the kernel remembers of connections that it translates, where they would go wrong without a word.

A UDP client that goes on sending keeps its entry alive. So one that leads where nothing is (a task that is
gone, or the virtual address itself, from before there was a task) would stay for ever: it is forgotten, and
the client's next datagram goes to a task. TCP connections end by themselves.

Between silent ends nothing keeps an entry alive, and what comes after it is gone belongs to no connection.
Numbers are of linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import Flow
from swarmnet.core.network.firewall.quotas import UDP_IDLE_H
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.netlink.netlink import (
    AF_INET,
    AF_INET6,
    Message,
    Netlink,
    NetlinkError,
    address_text,
    attribute,
    attributes,
    nested,
    u8,
    u32,
)

NEW, _GET, DELETE = 1 << 8, 1 << 8 | 1, 1 << 8 | 2
ORIGINAL, REPLY, _FILTER = 1, 2, 25
"""The first two are also the filter's own attributes, for the fields of each tuple that are to match."""
ADDRESSES, PROTOCOL = 1, 2
"""The attributes of a tuple."""
SOURCE, DESTINATION = 1, 2
_SOURCE_V6, _DESTINATION_V6 = 3, 4
NUMBER, SOURCE_PORT, DESTINATION_PORT = 1, 2, 3
_BY_PROTOCOL, _BY_PORT = 1 << 3, 1 << 5
_NESTED: Final = 0x8000

_SETTINGS: Final = Path("/proc/sys/net/netfilter")
"""The settings of the namespace that the thread is in."""
_ESTABLISHED, _HALF_CLOSED = "nf_conntrack_tcp_timeout_established", "nf_conntrack_tcp_timeout_close_wait"
_PATIENCE: Final = {
    _ESTABLISHED: 2_000_000,
    _HALF_CLOSED: 2_000_000,
    "nf_conntrack_tcp_timeout_syn_sent": 3,
    "nf_conntrack_tcp_timeout_fin_wait": 300,
    "nf_conntrack_tcp_timeout_last_ack": 300,
    "nf_conntrack_udp_timeout": 120,
    "nf_conntrack_udp_timeout_stream": UDP_IDLE_H * 3600,
    "nf_conntrack_tcp_be_liberal": 1,
}
"""Timeouts in seconds. TCP whose ends are silent, or of which one end has no more to say, is kept as long as
kernels can count; a connection that ends, longer than the two minutes between the last tries to send a packet
again. Nobody says when UDP has ended: a question is kept as RFC 4787 asks of address translation (REQ-5),
unless silence.py has a place for it.

A connection that no task has answered is forgotten soon: its task may be gone, and the client's next SYN then
goes to one that is chosen anew.

A packet that is late belongs to its connection all the same: else it would go on with an address that the
other end does not know, which ends the connection there.
"""


def header(family: int) -> bytes:
    return struct.pack("=BBH", family, 0, 0)


def read_sysctl(name: str, default: int) -> int:
    """Return a setting under net/, or the kernel's `default` while its module is not loaded."""
    path = _SETTINGS.parent / name
    return int(path.read_text()) if path.exists() else default


def table_size() -> int:
    return read_sysctl("netfilter/nf_conntrack_max", 65536)


def set_timeouts() -> None:
    """Sets these timeouts in the calling thread's network namespace, which is to be one of ours."""
    for name, value in _PATIENCE.items():
        with suppress(FileNotFoundError):  # the kernel tracks no connections here
            (_SETTINGS / name).write_text(str(value))


def extend_half_closed_timeout(memory: Path) -> None:
    """Changes one setting in the host's namespace, whose others are its own: a connection may be silent as
    long when one end has no more to say as before. The file remembers what the host had."""
    with suppress(FileNotFoundError):
        for_open = int((_SETTINGS / _ESTABLISHED).read_text())
        had = int((_SETTINGS / _HALF_CLOSED).read_text())
        if had < for_open:
            if not memory.exists():
                replace_file(memory, str(had).encode(), durable=False)
            (_SETTINGS / _HALF_CLOSED).write_text(str(for_open))


def restore_half_closed_timeout(memory: Path) -> None:
    """Gives the host back the setting that it had."""
    if memory.exists():
        with suppress(FileNotFoundError):
            (_SETTINGS / _HALF_CLOSED).write_text(memory.read_text())
        memory.unlink()


def delete_udp_flows(netlink: Netlink, is_stale: Callable[[Flow], bool], port: int = 0) -> bool:
    """Forget these flows, of those to the port if one is given; nothing if the kernel cannot tell of any.
    Returns whether there may be any flow but questions for names.

    To list them the kernel walks the whole host's table, once for each IP version: 20 ms of a processor where
    it has 262,144 places, also if there are none.
    """
    if _has_none():
        return False
    with suppress(NetlinkError):
        found = _forget(netlink, is_stale, ORIGINAL, port)
        return any(flow.destination != RESOLVER_ADDRESS for flow in found)
    return True


def delete_udp_flows_from(netlink: Netlink, is_gone: Callable[[str], bool], port: int) -> None:
    """Forget the flows that such an address began, and whose answers come to this port of the host: else they
    would be led there for as long as they come."""
    if not _has_none():
        with suppress(NetlinkError):
            _forget(netlink, lambda flow: is_gone(flow.reply_source), REPLY, port)


def _forget(netlink: Netlink, is_stale: Callable[[Flow], bool], way: int, port: int) -> list[Flow]:
    """Returns all flows that there were, also those that stay."""
    flows = [(family, *each) for family in (AF_INET, AF_INET6) for each in _udp(netlink, family, way, port)]
    stale = [
        Message(DELETE, header(family) + attribute(ORIGINAL | _NESTED, original))
        for family, flow, original in flows
        if is_stale(flow)
    ]
    netlink.batch(stale)
    return [flow for _, flow, _ in flows]


def _has_none() -> bool:
    with suppress(OSError):
        return int((_SETTINGS / "nf_conntrack_count").read_text()) == 0
    return False


def _udp(netlink: Netlink, family: int, way: int, port: int) -> Iterator[tuple[Flow, bytes]]:
    """Each with the tuple that names it, as those see it who send in this direction. Kernels before 5.8 list
    all that they know."""
    source, destination = {AF_INET: (SOURCE, DESTINATION), AF_INET6: (_SOURCE_V6, _DESTINATION_V6)}[family]
    for each in netlink.dump(_GET, header(family) + _only_udp(way, port)):
        parts = attributes(each[4:])
        there, back = attributes(parts[way]), attributes(parts[ORIGINAL + REPLY - way])
        sent, answered = attributes(there[PROTOCOL]), attributes(back[PROTOCOL])
        if sent[NUMBER][0] == socket.IPPROTO_UDP:
            flow = Flow(
                address_text(bytes(attributes(there[ADDRESSES])[destination])),
                int.from_bytes(sent[DESTINATION_PORT], "big"),
                address_text(bytes(attributes(back[ADDRESSES])[source])),
                int.from_bytes(answered[SOURCE_PORT], "big"),
            )
            if port in (0, flow.number):
                yield flow, bytes(parts[ORIGINAL])


def _only_udp(way: int, port: int) -> bytes:
    wanted = u8(NUMBER, socket.IPPROTO_UDP) + attribute(DESTINATION_PORT, port.to_bytes(2, "big"))
    fields = _BY_PROTOCOL | (_BY_PORT if port else 0)
    return nested(_FILTER, u32(way, fields)) + nested(way, nested(PROTOCOL, wanted))
