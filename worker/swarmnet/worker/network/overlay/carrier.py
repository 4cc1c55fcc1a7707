"""Waiting for new links to pass packets, which they do only after the kernel has processed their carrier.

On a busy host a container could start before that. It would lose its first packets, and ARP retries only
after a second.
"""

import time
from collections.abc import Iterable
from typing import Final

import structlog

from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink

log = structlog.get_logger()

_LONGEST_S: Final = 1.0
"""The longest time for which the kernel defers a carrier change (net/core/link_watch.c)."""
_PAUSE_S: Final = 0.0005


def wait_for_carriers(sandbox: str, links: Iterable[tuple[Netlink, str]]) -> None:
    """Wait until each (socket, link name) is running. After a second, log a warning and return."""
    ends_at = time.monotonic() + _LONGEST_S
    for netlink, name in links:
        while not rt.is_running(netlink, name):
            if time.monotonic() > ends_at:
                log.warning("a link is slow to come up: first packets may be lost", task=sandbox, link=name)
                return
            time.sleep(_PAUSE_S)
