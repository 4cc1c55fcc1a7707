"""A link that was set up passes no packets until the kernel has found time to act on its carrier.

On a busy host a task could start before that. Its first packets would be lost, and ARP asks again only a
second later.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

import structlog

from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink

log = structlog.get_logger()

_LONGEST_S: Final = 1.0
"""The kernel puts off a change of a carrier for at most so long (net/core/link_watch.c)."""
_PAUSE_S: Final = 0.0005


def wait_for_carriers(sandbox: str, links: Iterable[tuple[Netlink, str]]) -> None:
    """Waits for each link, by its name at that socket. One that takes too long is logged: it comes up later
    by itself."""
    ends_at = time.monotonic() + _LONGEST_S
    for netlink, name in links:
        while not rt.is_running(netlink, name):
            if time.monotonic() > ends_at:
                log.warning("a link is slow to come up: first packets may be lost", task=sandbox, link=name)
                return
            time.sleep(_PAUSE_S)
