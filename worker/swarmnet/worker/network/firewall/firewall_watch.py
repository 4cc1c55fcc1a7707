"""Notification when another program removes swarmnet's firewall rules, or begins to filter with iptables.

Without it, egress, published ports or tunnels would be down until the next periodic check. nftables, and so
iptables-nft, reports changes; iptables-legacy does not. Constants are from linux/netfilter/nf_tables.h.
"""

import asyncio
import errno
import re
import socket
from collections.abc import Awaitable, Callable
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
_ADDITIONS: Final = frozenset(10 << 8 | each for each in (3, 6))
"""NFT_MSG_NEWCHAIN, which also reports a new policy, and NFT_MSG_NEWRULE."""
_HOST_CHAIN: Final = re.compile(rb"\0(IN|OUT)PUT\0")
_MARK: Final = b"swarmnet"
"""The text in the name of every swarmnet table and in the comment of every swarmnet rule."""
_BUFFER_BYTES: Final = 1 << 17
_BATCH: Final = 32
"""The most notifications to read at a time. Other programs may change thousands of rules."""
_PAUSE_S: Final = 0.5
"""A program that flushes rules usually loads its own next. Waiting lets one repair follow both."""


async def watch(removed: Callable[[], None], filtered: Callable[[], Awaitable[object]]) -> None:
    """Call `removed` whenever another program removes swarmnet's firewall rules in this namespace.

    Await `filtered` at once when another program adds to iptables' INPUT or OUTPUT chain.
    Return only if the kernel offers no notifications.
    """
    loop, changed, added = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()
    with ExitStack() as stack:
        try:
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            events = stack.enter_context(socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER))
            events.bind((0, _GROUP))
        except OSError as error:
            log.info("cannot watch for removed firewall rules", reason=error.strerror)
            return
        loop.add_reader(events, _read_events, events, changed, added)
        stack.callback(loop.remove_reader, events)
        async with asyncio.TaskGroup() as group:
            group.create_task(_report_removals(changed, removed))
            while True:  # the first call covers the time before the socket was bound
                await filtered()
                await added.wait()
                added.clear()


async def _report_removals(changed: asyncio.Event, removed: Callable[[], None]) -> None:
    while True:
        await changed.wait()
        await asyncio.sleep(_PAUSE_S)
        changed.clear()
        log.warning("another program removed firewall rules of this worker")
        removed()


def _read_events(events: socket.socket, changed: asyncio.Event, added: asyncio.Event) -> None:
    try:
        for _ in range(_BATCH):
            data = events.recv(_BUFFER_BYTES)
            if _MARK in data and _has_removal(data):
                changed.set()
            if _HOST_CHAIN.search(data) and _has_addition(data):
                added.set()
    except BlockingIOError:
        pass
    except OSError as error:
        if error.errno != errno.ENOBUFS:
            raise
        added.set()  # an addition may be lost; the periodic check finds a lost removal


def _has_addition(data: bytes) -> bool:
    return any(
        kind in _ADDITIONS and b"filter\0" in bytes(body) and not is_own_command(sender)
        for kind, _, _, sender, body in messages_of(memoryview(data))
    )


def _has_removal(data: bytes) -> bool:
    """Report whether a netlink datagram says that another program removed one of swarmnet's rules."""
    return any(
        kind in _REMOVALS and _MARK in bytes(body) and not is_own_command(sender)
        for kind, _, _, sender, body in messages_of(memoryview(data))
    )
