"""Follows changes of the host's address, as by DHCP, if the manager's advertised address was detected.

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

_POLL_S: Final = 5.0


async def follow_host(settings: Settings, moved: Callable[[Settings], None]) -> None:
    """Call `moved` with new settings whenever the host's address changes. Never returns.

    An address may disappear briefly, so it counts as lost only after two polls miss it.
    """
    if not settings.address_detected:
        await asyncio.Event().wait()
    missed = False
    while True:
        await asyncio.sleep(_POLL_S)
        try:
            is_present = settings.advertise in own_address.addresses()
            new_address = own_address.detect(ADVERTISE) if missed and not is_present else ""
        except (InvalidArgument, OSError) as error:
            log.debug("failed to detect the host's address", error=str(error))
            continue
        if new_address:
            log.warning("host address changed", lost=settings.advertise, now=new_address)
            settings = replace(settings, advertise=new_address)
            moved(settings)
        missed = not is_present
