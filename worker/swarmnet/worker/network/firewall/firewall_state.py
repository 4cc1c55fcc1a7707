"""Whether a firewall's rules changed, asked of the kernel: to list them takes a process for each command.

nftables counts its transactions (NFT_MSG_GETGEN of linux/netfilter/nf_tables.h), those of iptables-nft too.
Of iptables-legacy the tables themselves are read (IPT_SO_GET_ENTRIES of linux/netfilter_ipv4/ip_tables.h and
its IPv6 twin), and looked at without their counters.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink

_GET_GENERATION: Final = 10 << 8 | 16
_GET_INFO, _GET_ENTRIES = 64, 65
_INFO: Final = struct.Struct("=32s13I")
"""Name, hooks, where each begins and ends, number of entries, size of all entries."""
_ENTRIES_HEAD: Final = struct.Struct("=32sI4x")
_OFFSET: Final = struct.Struct("=H")
_NO_NFTABLES: Final = (errno.EPROTONOSUPPORT, errno.EINVAL)
_libc: Final = ctypes.CDLL(None, use_errno=True)


IPV4_TABLES: Final = Path("/proc/thread-self/net/ip_tables_names")
IPV6_TABLES: Final = Path("/proc/thread-self/net/ip6_tables_names")


@dataclass(frozen=True, slots=True)
class _Tables:
    """`volatile`: where an entry has what changes by itself; `next_at`: where it says how long it is."""

    family: int
    level: int
    names: Path
    next_at: int
    volatile: slice


_LEGACY: Final = (
    _Tables(socket.AF_INET, socket.SOL_IP, IPV4_TABLES, 90, slice(92, 112)),
    _Tables(socket.AF_INET6, 41, IPV6_TABLES, 142, slice(144, 168)),
)


def firewall_state() -> str:
    """A digest of all rules in the calling thread's network namespace: it changes with any rule. OSError."""
    seen = sha256(_generation())
    for tables in _LEGACY:
        for name in used_tables(tables.names):
            with socket.socket(tables.family, socket.SOCK_DGRAM) as asking:
                seen.update(name.encode())
                for entry in _entries(asking, tables, name.encode()):
                    seen.update(entry)
    return seen.hexdigest()


def used_tables(names: Path) -> list[str]:
    """The tables that iptables-legacy ever used in the calling thread's network namespace. To ask for any
    other one makes it."""
    return names.read_text().split() if names.exists() else []


def _generation() -> bytes:
    try:
        with closing(Netlink(NETLINK_NETFILTER)) as netlink:
            return b"".join(netlink.ask(_GET_GENERATION, bytes(4)))
    except OSError as error:
        if error.errno not in _NO_NFTABLES:
            raise
        return b""


def _entries(asking: socket.socket, tables: _Tables, name: bytes) -> Iterator[bytes]:
    size = _INFO.unpack(ask(asking, tables.level, _GET_INFO, _INFO.pack(name, *bytes(13))))[-1]
    head = _ENTRIES_HEAD.pack(name, size)
    table = ask(asking, tables.level, _GET_ENTRIES, head + bytes(size))
    at = len(head)
    while at < len(table):
        (length,) = _OFFSET.unpack_from(table, at + tables.next_at)
        entry = table[at : at + length]
        yield entry[: tables.volatile.start] + entry[tables.volatile.stop :]
        at += length


def ask(asking: socket.socket, level: int, option: int, question: bytes) -> bytes:
    """getsockopt(2) with a question in its buffer, which Python's has no way to pass."""
    buffer = ctypes.create_string_buffer(question, len(question))
    length = ctypes.c_uint32(len(question))
    if _libc.getsockopt(asking.fileno(), level, option, buffer, ctypes.byref(length)) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"iptables could not be read: {os.strerror(code)}")
    return buffer.raw[: length.value]
