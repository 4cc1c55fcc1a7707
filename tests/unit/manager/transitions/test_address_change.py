"""A manager chooses its address when it joins, and follows a lasting change of its host's address."""

import asyncio
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.fake_addresses import FakeAddresses

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import own_address
from swarmnet.manager import main
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions import address_change


async def test_address_is_lost_after_two_missed_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a brief absence of the address nor a host without any address causes a move."""
    polls = iter([True, False, True, True, False, False, False, False])
    addresses = iter(["", "192.0.2.2"])
    moved: asyncio.Queue[Settings] = asyncio.Queue()

    def detect(flag: str, version: int) -> str:
        if address := next(addresses):
            return address
        raise InvalidArgument("none but loopback")

    monkeypatch.setattr(address_change, "_POLL_S", 0)
    monkeypatch.setattr(own_address, "addresses", lambda: {f"192.0.2.{1 if next(polls, False) else 2}"})
    monkeypatch.setattr(own_address, "detect", detect)
    listeners = [f"0.0.0.0:{port}" for port in (2377, 2378, 2374)]
    settings = Settings(Path(), Path(), *listeners, "192.0.2.1", address_detected=True)
    following = asyncio.create_task(address_change.follow_host(lambda: settings, moved.put_nowait))
    async with asyncio.timeout(TIMEOUT_S):
        assert (await moved.get()).address == "192.0.2.2:2377"
    following.cancel()
    assert (next(polls, "all"), next(addresses, "all")) == ("all", "all")


@pytest.mark.parametrize(
    ("options", "target", "raft", "listener"),
    [
        ([], "10.0.0.1", "10.0.0.7:2374", "0.0.0.0:2374"),
        ([], "[fd00::1]:2378", "[fd00::7]:2374", "[::]:2374"),
        (["--advertise-addr=eth0"], "10.0.0.1", "203.0.113.7:2374", "0.0.0.0:2374"),
        (["--raft-addr=203.0.113.7"], "10.0.0.1", "203.0.113.7:2374", "203.0.113.7:2374"),
    ],
)
async def test_address_chosen_when_joining_survives_a_restart(
    options: list[str],
    target: str,
    raft: str,
    listener: str,
    *,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    FakeAddresses(monkeypatch, {"203.0.113.7": "eth0", "10.0.0.7": "eth1", "fd00::7": "eth1"}, "203.0.113.7")
    arguments = main.parser().parse_args([f"--state-dir={tmp_path}/s", f"--run-dir={tmp_path}/r", *options])
    joined = await address_change.for_joining(main.settings_of(arguments), [target])
    assert (joined.raft_address, joined.raft_listener) == (raft, listener)
    address_change.remember(joined)
    assert main.settings_of(arguments) == joined
