"""A manager follows a lasting change of its host's address."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.timeouts import TIMEOUT_S

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address
from swarmnet.manager.cluster import address_change
from swarmnet.manager.settings import Settings


async def test_address_is_lost_after_two_missed_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a brief absence of the address nor a host without any address causes a move."""
    polls = iter([True, False, True, False, False, False])
    addresses = iter(["", "192.0.2.2"])
    moved: asyncio.Queue[Settings] = asyncio.Queue()

    def detect(flag: str) -> str:
        if address := next(addresses):
            return address
        raise InvalidArgument("none but loopback")

    monkeypatch.setattr(address_change, "_POLL_S", 0)
    monkeypatch.setattr(own_address, "addresses", lambda: {f"192.0.2.{1 if next(polls, False) else 2}"})
    monkeypatch.setattr(own_address, "detect", detect)
    listeners = [f"0.0.0.0:{port}" for port in (2377, 2378, 2374)]
    settings = Settings(Path(), Path(), *listeners, "192.0.2.1", address_detected=True)
    following = asyncio.create_task(address_change.follow_host(settings, moved.put_nowait))
    async with asyncio.timeout(TIMEOUT_S):
        assert (await moved.get()).address == "192.0.2.2:2377"
    following.cancel()
    assert (next(polls, "all"), next(addresses, "all")) == ("all", "all")
