"""Notification when another program removes swarmnet's firewall rules, as many do when they reload.

Without it, egress and published ports would be down until the next periodic check. nftables, and so
iptables-nft, reports removals; iptables-legacy does not. Constants are from linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

import structlog

from swarmnet.worker.network.firewall.firewall import is_own_command
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, messages_of

log = structlog.get_logger()

_GROUP: Final = 1 << 6
"""NFNLGRP_NFTABLES."""
_REMOVALS: Final = frozenset(10 << 8 | each for each in (2, 5, 8))
"""NFT_MSG_DELTABLE, NFT_MSG_DELCHAIN and NFT_MSG_DELRULE."""
_MARK: Final = b"swarmnet"
"""The text in the name of every swarmnet table and in the comment of every swarmnet rule."""
_BUFFER_BYTES: Final = 1 << 17
_BATCH: Final = 32
"""The most notifications to read at a time. Other programs may change thousands of rules."""
_PAUSE_S: Final = 0.5
"""A program that flushes rules usually loads its own next. Waiting lets one repair follow both."""


async def watch(removed: Callable[[], None]) -> None:
    """Call `removed` whenever another program removes swarmnet's firewall rules in this namespace.

    Return only if the kernel offers no notifications.
    """
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    with ExitStack() as stack:
        try:
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            events = stack.enter_context(socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER))
            events.bind((0, _GROUP))
        except OSError as error:
            log.info("cannot watch for removed firewall rules", reason=error.strerror)
            return
        loop.add_reader(events, _read_events, events, changed)
        stack.callback(loop.remove_reader, events)
        while True:
            await changed.wait()
            await asyncio.sleep(_PAUSE_S)
            changed.clear()
            log.warning("another program removed firewall rules of this worker")
            removed()


def _read_events(events: socket.socket, changed: asyncio.Event) -> None:
    try:
        for _ in range(_BATCH):
            data = events.recv(_BUFFER_BYTES)
            if _MARK in data and _has_removal(data):
                changed.set()
    except BlockingIOError:
        pass
    except OSError as error:
        if error.errno != errno.ENOBUFS:  # after an overflow, the periodic check finds it
            raise


def _has_removal(data: bytes) -> bool:
    """Report whether a netlink datagram says that another program removed one of swarmnet's rules."""
    return any(
        kind in _REMOVALS and _MARK in bytes(body) and not is_own_command(sender)
        for kind, _, _, sender, body in messages_of(memoryview(data))
    )
