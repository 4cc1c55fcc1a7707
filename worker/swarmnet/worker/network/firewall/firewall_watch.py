"""Notices at once that others have taken our rules out of the firewall, as many do when they load their own.
Otherwise published ports and tasks' way out would be gone until the worker looks by itself.

nftables tells what is removed, and iptables' usual kind is a part of it; iptables-legacy tells nobody.
Numbers are of linux/netfilter/nfnetlink.h and nf_tables.h.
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
"""NFNLGRP_NFTABLES, the seventh."""
_REMOVALS: Final = frozenset(10 << 8 | each for each in (2, 5, 8))
"""NFT_MSG_DELTABLE, NFT_MSG_DELCHAIN and NFT_MSG_DELRULE."""
_MARK: Final = b"swarmnet"
"""Is in the name of each table of ours, and in the comment of each rule."""
_LARGEST: Final = 1 << 17
_TURN: Final = 32
"""Notifications are read so many at a time: others may change thousands of rules."""
_PAUSE_S: Final = 0.5
"""Who removes rules loads others right afterwards. Ours are put back once, and behind these."""


async def watch(removed: Callable[[], None]) -> None:
    """Calls `removed` after each such change in the network namespace of the calling thread. Returns only
    where the kernel tells nothing: then the worker finds it out when it looks."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    with ExitStack() as stack:
        try:
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            news = stack.enter_context(socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER))
            news.bind((0, _GROUP))
        except OSError as error:
            log.info("cannot watch for removed firewall rules", reason=error.strerror)
            return
        loop.add_reader(news, _hear, news, changed)
        stack.callback(loop.remove_reader, news)
        while True:
            await changed.wait()
            await asyncio.sleep(_PAUSE_S)
            changed.clear()
            log.warning("another program removed firewall rules of this worker")
            removed()


def _hear(news: socket.socket, changed: asyncio.Event) -> None:
    try:
        for _ in range(_TURN):
            data = news.recv(_LARGEST)
            if _MARK in data and _has_removal(data):
                changed.set()
    except BlockingIOError:
        pass
    except OSError as error:
        if error.errno != errno.ENOBUFS:  # some were lost: the worker will see it when it looks
            raise


def _has_removal(data: bytes) -> bool:
    """Whether somebody else has removed a rule of ours."""
    return any(
        kind in _REMOVALS and _MARK in bytes(body) and not is_own_command(sender)
        for kind, _, _, sender, body in messages_of(memoryview(data))
    )
