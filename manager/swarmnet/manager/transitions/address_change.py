"""Chooses a manager's address if the operator set none, and follows its changes, as by DHCP.

Workers do the same (worker/address/host_address.py).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import structlog

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport
from swarmnet.host.node import address_choice
from swarmnet.host.node.address_choice import Choice
from swarmnet.host.system import own_address
from swarmnet.manager.settings import ADVERTISE, Settings

log = structlog.get_logger()

_POLL_S: Final = 5.0


def _detect(version: int) -> str:
    return own_address.detect(ADVERTISE, version)


async def for_joining(settings: Settings, managers: Sequence[str]) -> Settings:
    """Return the settings with the address that reaches `managers`, or else the host's default address.

    An address that the operator set, or that a listener is bound to, is kept.
    """
    bound = map(hostport.host_of, (settings.listen, settings.bootstrap, settings.raft))
    if not settings.address_detected or settings.interface_named or settings.advertise in bound:
        return settings
    # A new swarm only drops an earlier swarm's interface, or an IPv6 address that came before IPv4's.
    if not managers and not settings.interface and own_address.version_of(settings.advertise) == 4:
        return settings
    with suppress(InvalidArgument):  # joining reports a malformed address
        choice = await address_choice.towards(managers, (4, 6), _detect) or Choice(_detect(0))
        return replace(settings, advertise=choice.address, interface=choice.interface)
    return settings


def remember(settings: Settings) -> None:
    """Save a detected address for the next start."""
    if settings.address_detected:
        address_choice.save(settings.state_dir, Choice(settings.advertise, settings.interface))
    else:
        address_choice.erase(settings.state_dir)


async def follow_host(current: Callable[[], Settings], moved: Callable[[Settings], None]) -> None:
    """Call `moved` with new settings whenever the host's address changes. Never returns.

    An address may disappear briefly, so it counts as lost only after two polls miss it.
    """
    if not current().address_detected:
        await asyncio.Event().wait()
    missed = False
    while True:
        await asyncio.sleep(_POLL_S)
        settings = current()
        choice = Choice(settings.advertise, settings.interface)
        try:
            if missed:
                choice = choice.current(_detect)
            missed = choice.address not in own_address.addresses()
        except OSError as error:
            log.debug("failed to detect the host's address", error=str(error))
        if choice.address != settings.advertise:
            log.warning("host address changed", lost=settings.advertise, now=choice.address)
            moved(replace(settings, advertise=choice.address))
