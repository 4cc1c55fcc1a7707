"""Virtual addresses by nftables: a table of ours in each task's namespace, written by libnftables.

The library runs in this process, as a command would cost a fork for each namespace. It waits by select(2),
which ends the process at a file number above 1023: so it runs on threads that share no open files with the
others, and has low numbers however many files the worker has.

What is there is read by netlink; numbers are of linux/netfilter/nf_tables.h.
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
"""Sockets open faster than they close, and the library ends the process at descriptor 1024."""
_unclosed: Final = deque[Future[None]]()


class NftablesNat:
    name = "nftables"

    def __init__(self) -> None:
        self._bears_silence = True

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        rules = balancer_transaction(balancer, mark)
        if first and self._bears_silence:
            try:
                run(rules + transaction(sandbox_udp_timeouts(conntrack.table_size())))
            except OSError:
                self._bears_silence = False  # or there is no translation at all, as is seen now
            else:
                return
        run(rules)

    def names(self) -> list[str]:
        """The names of the chains. The mark comes first: release 0.1.0 may have left its own."""
        try:
            with closing(Netlink(NETLINK_NETFILTER)) as netlink:
                chains = [attributes(each[4:]) for each in netlink.dump(_GET_CHAIN, _INET)]
        except NetlinkError:
            return []  # a kernel without it
        if all(string(chain, _TABLE_NAME) != _TABLE for chain in chains):  # a mark without its rules
            chains = [chain for chain in chains if string(chain, _TABLE_NAME) != _MARK_TABLE]
        chains.sort(key=lambda chain: string(chain, _TABLE_NAME) != _MARK_TABLE)
        return [string(chain, _CHAIN_NAME) for chain in chains]

    def begun(self, netlink: Netlink) -> int | None:
        named = text(_OBJECT_TABLE, UDP_COUNTER.name) + text(_OBJECT_NAME, UDP_COUNTER_NAME)
        counter = attribute(_OBJECT_TYPE, _COUNTER.to_bytes(4, "big"))
        try:
            (answer,) = netlink.ask(_GET_OBJECT, _INET + named + counter)
        except NetlinkError:
            return None
        return int.from_bytes(attributes(attributes(answer[4:])[_OBJECT_DATA])[_PACKETS], "big")


def has_table(netlink: Netlink, name: str) -> bool:
    """Whether there is such an inet table."""
    with suppress(NetlinkError):
        return bool(netlink.ask(_GET_TABLE, _INET + text(_TABLE_NAME, name)))
    return False


def run(rules: str) -> None:
    """One transaction in the calling thread's namespace. OSError says why it was refused."""
    _apart().submit(_run, rules, threading.get_native_id()).result()


def _run(rules: str, asker: int) -> None:
    library = _library()
    with in_namespace_of(asker):
        context = library.nft_ctx_new(0)
        library.nft_ctx_buffer_error(context)
        refused = library.nft_run_cmd_from_buffer(context, rules.encode())
        said = library.nft_ctx_get_error_buffer(context).decode(errors="replace")
    _unclosed.append(_closing().submit(library.nft_ctx_free, context))
    while _unclosed and (_unclosed[0].done() or len(_unclosed) > _MAX_UNCLOSED):
        _unclosed.popleft().result()
    if refused:
        raise OSError(errno.EOPNOTSUPP, said.partition("\n")[0])


@cache
def _apart() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="nftables", initializer=_leave_files)


@cache
def _closing() -> ThreadPoolExecutor:
    """Closes sockets, which takes as long as the kernel needs to forget what was replaced. Its thread is
    started by the one of `_apart`, and so has the same open files."""
    return ThreadPoolExecutor(1, thread_name_prefix="nftables-closing")


def _leave_files() -> None:
    """The calling thread has a table of open files of its own from now on, with the standard ones alone, and
    is in the process's namespace."""
    check(libc.unshare(_CLONE_FILES), "unshare")
    for descriptor in map(int, os.listdir("/proc/thread-self/fd")):
        if descriptor > 2:
            with suppress(OSError):  # the one that listed them
                os.close(descriptor)
    enter_namespace_of(os.getpid())


def balancer_transaction(balancer: Balancer, mark: str) -> str:
    """Return the nft commands that replace a sandbox's balancer, and record `mark` as a chain's name."""
    table = f"table inet {_MARK_TABLE}"
    marker = f"add {table}\ndelete {table}\nadd {table}\nadd chain inet {_MARK_TABLE} {mark}\n"
    return transaction(UDP_COUNTER) + marker + transaction(balancer_rules(balancer))


@cache
def _library() -> ctypes.CDLL:
    """OSError if it is not installed."""
    library = ctypes.CDLL("libnftables.so.1")
    context = ctypes.c_void_p
    library.nft_ctx_new.argtypes, library.nft_ctx_new.restype = [ctypes.c_uint32], context
    library.nft_ctx_free.argtypes, library.nft_ctx_free.restype = [context], None
    library.nft_ctx_buffer_error.argtypes = [context]
    library.nft_ctx_get_error_buffer.argtypes = [context]
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [context, ctypes.c_char_p]
    return library
