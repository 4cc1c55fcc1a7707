"""Filling of the managers' bounded histories during the churn: both kinds of events, request IDs, changes."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.client import Client
from swarmnet.core.errors import AlreadyExists, DeadlineExceeded, NotFound, OutcomeUnknown, Unavailable
from swarmnet.core.limits import KEPT_KEY_EVENTS
from swarmnet.core.store.history import KEPT_BYTES
from swarmnet.core.store.requests import REMEMBERED

_NETWORKS: Final = KEPT_KEY_EVENTS // 2 + 1
"""Each network causes one key event when it is created and one when it is removed."""
_CONFIGS: Final = REMEMBERED // 2 - _NETWORKS
_LARGE_BYTES: Final = 10_000
"""The mean size of the churn's configs. The churn alone takes a quarter of an hour to reach KEPT_BYTES."""
_NETWORK_CONCURRENCY: Final = 2
"""Concurrent network creations conflict: one succeeds and the others are retried."""
_CONFIG_CONCURRENCY: Final = 16
_RETRY_S: Final = 0.25


def begin(managers: Sequence[str]) -> threading.Thread:
    """Start and return a thread that exits when the histories are full."""
    filling = threading.Thread(target=lambda: asyncio.run(_fill(managers)), name="history", daemon=True)
    filling.start()
    return filling


async def _fill(managers: Sequence[str]) -> None:
    async with Client(managers, timeout_s=60) as client:

        async def network(name: str) -> None:
            await _retry(client.CreateNetwork, control.CreateNetworkRequest(name=name, driver="overlay"))
            await _retry(client.RemoveNetwork, control.GetRequest(ref=name))

        async def config(name: str, size: int = 1) -> None:
            await _retry(client.CreateConfig, control.CreateConfigRequest(name=name, data=b"-" * size))
            await _retry(client.RemoveConfig, control.GetRequest(ref=name))

        await _run_concurrently(network, _NETWORKS, _NETWORK_CONCURRENCY)
        await _run_concurrently(config, _CONFIGS, _CONFIG_CONCURRENCY)
        await _run_concurrently(partial(config, size=_LARGE_BYTES), KEPT_BYTES // _LARGE_BYTES // 2, 1)


async def _run_concurrently(make: Callable[[str], Awaitable[None]], count: int, concurrency: int) -> None:
    names = (f"fill{number}" for number in range(count))

    async def consume() -> None:
        for name in names:
            await make(name)

    await asyncio.gather(*(consume() for _ in range(concurrency)))


async def _retry(call: Callable[[Any], Awaitable[object]], request: object) -> None:
    """Make the call, retrying while managers are killed and leadership moves."""
    while True:
        try:
            await call(request)
        except AlreadyExists, NotFound:
            return  # done by an earlier attempt whose response was lost
        except DeadlineExceeded, OutcomeUnknown, Unavailable:
            await asyncio.sleep(_RETRY_S)
        else:
            return
