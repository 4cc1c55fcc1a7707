"""nftables inside sandboxes, through libnftables, because the nft command would cost a fork for each.

The library uses select(2), which aborts the process on a descriptor above 1023. So it runs on threads with
their own descriptor table. State is read by netlink, with constants from linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache
from typing import Final

from swarmnet.core.network.datapath.balancing import Balancer
from swarmnet.core.network.firewall.balancer import UDP_COUNTER, UDP_COUNTER_NAME, balancer_rules
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.firewall.quotas import sandbox_udp_timeouts
from swarmnet.host.system.libc import check, libc
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import (
    NETLINK_NETFILTER,
    Netlink,
    NetlinkError,
    attribute,
    attributes,
    string,
    text,
)
from swarmnet.worker.network.overlay.namespaces import enter_namespace_of, in_namespace_of

_GET_TABLE, _GET_CHAIN, _GET_OBJECT = 10 << 8 | 1, 10 << 8 | 4, 10 << 8 | 19
_INET: Final = struct.pack("=BBH", 1, 0, 0)
_TABLE_NAME: Final = 1
_CHAIN_NAME: Final = 3
_OBJECT_TABLE, _OBJECT_NAME, _OBJECT_TYPE, _OBJECT_DATA = 1, 2, 3, 4
_COUNTER, _PACKETS = 1, 2
_TABLE: Final = "swarmnet"
_MARK_TABLE: Final = "swarmnet-marked"
_CLONE_FILES: Final = 0x400
_MAX_UNCLOSED: Final = 512
"""Sockets open faster than they close, and the library aborts the process at descriptor 1024."""
_unclosed: Final = deque[Future[None]]()


class NftablesNat:
    """The nftables implementation of `balancers.Translation`."""

    name = "nftables"

    def __init__(self) -> None:
        self._has_ct_timeouts = True

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        rules = balancer_transaction(balancer, mark)
        if first and self._has_ct_timeouts:
            try:
                run(rules + transaction(sandbox_udp_timeouts(conntrack.table_size())))
            except OSError:
                self._has_ct_timeouts = False  # or NAT is missing too, which the next call shows
            else:
                return
        run(rules)

    def names(self) -> list[str]:
        """Return the names of all inet chains, starting with the one that identifies the installed balancer.

        The order matters because release 0.1.0 may have left another chain with such a name.
        """
        try:
            with closing(Netlink(NETLINK_NETFILTER)) as netlink:
                chains = [attributes(each[4:]) for each in netlink.dump(_GET_CHAIN, _INET)]
        except NetlinkError:
            return []  # the kernel has no nftables
        if all(string(chain, _TABLE_NAME) != _TABLE for chain in chains):  # a mark without its rules
            chains = [chain for chain in chains if string(chain, _TABLE_NAME) != _MARK_TABLE]
        chains.sort(key=lambda chain: string(chain, _TABLE_NAME) != _MARK_TABLE)
        return [string(chain, _CHAIN_NAME) for chain in chains]

    def udp_flow_count(self, netlink: Netlink) -> int | None:
        named = text(_OBJECT_TABLE, UDP_COUNTER.name) + text(_OBJECT_NAME, UDP_COUNTER_NAME)
        counter = attribute(_OBJECT_TYPE, _COUNTER.to_bytes(4, "big"))
        try:
            (answer,) = netlink.ask(_GET_OBJECT, _INET + named + counter)
        except NetlinkError:
            return None
        return int.from_bytes(attributes(attributes(answer[4:])[_OBJECT_DATA])[_PACKETS], "big")


def has_table(netlink: Netlink, name: str) -> bool:
    """Report whether an inet table with this name exists."""
    with suppress(NetlinkError):
        return bool(netlink.ask(_GET_TABLE, _INET + text(_TABLE_NAME, name)))
    return False


def run(rules: str) -> None:
    """Run nft commands as one transaction in the calling thread's namespace. Raise OSError if refused."""
    _runner().submit(_run, rules, threading.get_native_id()).result()


def _run(rules: str, caller: int) -> None:
    library = _library()
    with in_namespace_of(caller):
        context = library.nft_ctx_new(0)
        library.nft_ctx_buffer_error(context)
        refused = library.nft_run_cmd_from_buffer(context, rules.encode())
        message = library.nft_ctx_get_error_buffer(context).decode(errors="replace")
    _unclosed.append(_closing().submit(library.nft_ctx_free, context))
    while _unclosed and (_unclosed[0].done() or len(_unclosed) > _MAX_UNCLOSED):
        _unclosed.popleft().result()
    if refused:
        raise OSError(errno.EOPNOTSUPP, message.partition("\n")[0])


@cache
def _runner() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="nftables", initializer=_unshare_descriptors)


@cache
def _closing() -> ThreadPoolExecutor:
    """Return the executor that closes the library's sockets, which blocks until old rules are freed.

    The thread of `_runner` starts its thread, so both share one descriptor table.
    """
    return ThreadPoolExecutor(1, thread_name_prefix="nftables-closing")


def _unshare_descriptors() -> None:
    """Give the calling thread a private descriptor table and move it to the process's namespace."""
    check(libc.unshare(_CLONE_FILES), "unshare")
    for descriptor in map(int, os.listdir("/proc/thread-self/fd")):
        if descriptor > 2:
            with suppress(OSError):  # the descriptor of the listing itself
                os.close(descriptor)
    enter_namespace_of(os.getpid())


def balancer_transaction(balancer: Balancer, mark: str) -> str:
    """Return the nft commands that replace a sandbox's load balancer and name a chain after its `mark`."""
    table = f"table inet {_MARK_TABLE}"
    marker = f"add {table}\ndelete {table}\nadd {table}\nadd chain inet {_MARK_TABLE} {mark}\n"
    return transaction(UDP_COUNTER) + marker + transaction(balancer_rules(balancer))


@cache
def _library() -> ctypes.CDLL:
    """Load libnftables. Raise OSError if it is not installed."""
    library = ctypes.CDLL("libnftables.so.1")
    context = ctypes.c_void_p
    library.nft_ctx_new.argtypes, library.nft_ctx_new.restype = [ctypes.c_uint32], context
    library.nft_ctx_free.argtypes, library.nft_ctx_free.restype = [context], None
    library.nft_ctx_buffer_error.argtypes = [context]
    library.nft_ctx_get_error_buffer.argtypes = [context]
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [context, ctypes.c_char_p]
    return library
