"""The thread that closes netfilter sockets."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final

from swarmnet.host.system.libc import CLONE_NEWNET, setns
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink


def _enter_host() -> None:
    with suppress(PermissionError):  # no thread of an unprivileged worker has left it
        setns(f"/proc/{os.getpid()}/ns/net", CLONE_NEWNET)


_closing: Final = ThreadPoolExecutor(1, thread_name_prefix="netfilter-closing", initializer=_enter_host)
"""Closing a socket blocks until the kernel has freed all deleted rules and elements.

A thread starts in its creator's namespace, and would keep that alive.
"""


def close_later(netlink: Netlink) -> None:
    """Close a netfilter socket without waiting for it."""
    _closing.submit(netlink.close)


@contextmanager
def netfilter_socket() -> Iterator[Netlink]:
    """Open a netfilter socket in the calling thread's namespace for the context."""
    netlink = Netlink(NETLINK_NETFILTER)
    try:
        yield netlink
    finally:
        close_later(netlink)
