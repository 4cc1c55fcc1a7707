"""A manager whose address was found, and not named, goes with its host to another one: DHCP may give it one.

Workers do the same (worker/host_address.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address
from swarmnet.manager.settings import ADVERTISE, Settings

log = structlog.get_logger()

_LOOK_S: Final = 5.0


async def follow_host(settings: Settings, moved: Callable[[Settings], None]) -> None:
    """Calls `moved` when this host has another address. Never returns. An address may be taken away and given
    again at once: it is lost when two looks miss it."""
    if not settings.address_detected:
        await asyncio.Event().wait()
    missed = False
    while True:
        await asyncio.sleep(_LOOK_S)
        try:
            is_there = settings.advertise in own_address.addresses()
            fresh = own_address.detect(ADVERTISE) if missed and not is_there else ""
        except (InvalidArgument, OSError) as error:
            log.debug("this host has no clear address", error=str(error))
            continue
        if fresh:
            log.warning("this host has another address", lost=settings.advertise, now=fresh)
            settings = replace(settings, advertise=fresh)
            moved(settings)
        missed = not is_there
