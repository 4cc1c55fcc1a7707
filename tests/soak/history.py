"""Fills what managers remember up to a limit, while there is churn: events of both sorts, and the ids of
requests."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.client import Client
from swarmnet.core.errors import AlreadyExists, DeadlineExceeded, NotFound, OutcomeUnknown, Unavailable
from swarmnet.core.limits import KEPT_KEY_EVENTS
from swarmnet.core.store.requests import REMEMBERED

_NETWORKS: Final = KEPT_KEY_EVENTS // 2 + 1
"""That each tells of a key when it comes and when it goes."""
_CONFIGS: Final = REMEMBERED // 2 - _NETWORKS
_NETWORKS_AT_ONCE: Final = 2
"""Only one of those that are made at the same moment comes through at once: the others are tried again."""
_CONFIGS_AT_ONCE: Final = 16
_AGAIN_S: Final = 0.25


def begin(managers: Sequence[str]) -> threading.Thread:
    """It has ended when all is full."""
    filling = threading.Thread(target=lambda: asyncio.run(_fill(managers)), name="history", daemon=True)
    filling.start()
    return filling


async def _fill(managers: Sequence[str]) -> None:
    async with Client(managers, timeout_s=60) as client:

        async def network(name: str) -> None:
            await _surely(client.CreateNetwork, control.CreateNetworkRequest(name=name, driver="overlay"))
            await _surely(client.RemoveNetwork, control.GetRequest(ref=name))

        async def config(name: str) -> None:
            await _surely(client.CreateConfig, control.CreateConfigRequest(name=name, data=b"-"))
            await _surely(client.RemoveConfig, control.GetRequest(ref=name))

        await _each(network, _NETWORKS, _NETWORKS_AT_ONCE)
        await _each(config, _CONFIGS, _CONFIGS_AT_ONCE)


async def _each(make: Callable[[str], Awaitable[None]], count: int, at_once: int) -> None:
    names = (f"fill{number}" for number in range(count))

    async def some() -> None:
        for name in names:
            await make(name)

    await asyncio.gather(*(some() for _ in range(at_once)))


async def _surely(call: Callable[[Any], Awaitable[object]], request: object) -> None:
    """Also while managers are killed and leaders moved."""
    while True:
        try:
            await call(request)
        except (AlreadyExists, NotFound):
            return  # by the try before, whose answer was lost
        except (DeadlineExceeded, OutcomeUnknown, Unavailable):
            await asyncio.sleep(_AGAIN_S)
        else:
            return
