"""The thread that closes netfilter sockets."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from swarmnet.host.system.libc import CLONE_NEWNET, setns
from swarmnet.worker.network.netlink.netlink import Netlink

_closing: Final = ThreadPoolExecutor(
    1,
    thread_name_prefix="netfilter-closing",
    initializer=lambda: setns(f"/proc/{os.getpid()}/ns/net", CLONE_NEWNET),
)
"""Closing a socket blocks until the kernel has freed all deleted rules and elements.

A thread starts in its creator's namespace, and would keep that alive.
"""


def close_later(netlink: Netlink) -> None:
    """Close a netfilter socket without waiting for it."""
    _closing.submit(netlink.close)
