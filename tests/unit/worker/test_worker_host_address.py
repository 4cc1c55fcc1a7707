"""Host address changes: a detected address is replaced, and the loss of a configured one is reported."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.timeouts import TIMEOUT_S

from swarmnet.core.errors import InvalidArgument
from swarmnet.worker import command, host_address
from swarmnet.worker.config import Config
from swarmnet.worker.host_address import AddressWatch, is_guest_bridge
from swarmnet.worker.network.netlink.rtnetlink import Link

OLD, NEW, SHARED, ELSEWHERE = "192.0.2.21", "192.0.2.77", "192.0.2.100", "198.51.100.1"


class Host:
    """A fake host. `has` holds its addresses, and `default` is the address that detection returns."""

    def __init__(self, config: Config) -> None:
        self.has = {OLD: "eth0", SHARED: "eth0", ELSEWHERE: "eth1"}
        self.default = ""
        self.moves: asyncio.Queue[Config] = asyncio.Queue()
        self.errors: asyncio.Queue[str] = asyncio.Queue()
        self.read = asyncio.Event()
        self.watch = AddressWatch(config, self.moves.put, self.errors.put_nowait)

    def read_addresses(self) -> dict[str, str]:
        self.read.set()
        return dict(self.has)

    def detect(self) -> str:
        if not self.default:
            raise InvalidArgument("no default route")
        return self.default

    async def change(self, *gone: str, **come: str) -> None:
        """Remove the `gone` addresses, add the `come` ones (interface=address), and wait for the watch."""
        for lost in gone:
            del self.has[lost]
        self.has |= {address: link for link, address in come.items()}
        self.read.clear()
        self.watch.check()
        async with asyncio.timeout(TIMEOUT_S):
            await self.read.wait()

    async def await_error(self, holds: Callable[[str], object]) -> str:
        async with asyncio.timeout(TIMEOUT_S):
            while not holds(error := await self.errors.get()):
                pass
        return error


def config_of(tmp_path: Path, *more: str) -> Config:
    directories = ["--state-dir", str(tmp_path / "state"), "--run-dir", str(tmp_path / "run")]
    return command.config_of(command.parser().parse_args([*directories, *more]))


@pytest.fixture
async def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(command, "detect", lambda: OLD)
    host = Host(config_of(tmp_path))
    async for started in _watching(host, monkeypatch):
        yield started


@pytest.fixture
async def named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    async for started in _watching(Host(config_of(tmp_path, "--advertise-addr", OLD)), monkeypatch):
        yield started


async def _watching(host: Host, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(host_address, "read_addresses", host.read_addresses)
    monkeypatch.setattr(host_address, "detect", host.detect)
    job = asyncio.create_task(host.watch.run())
    await host.await_error(lambda error: not error)
    yield host
    job.cancel()
    await asyncio.gather(job, return_exceptions=True)


async def test_new_address_on_the_same_interface_is_used_immediately(host: Host) -> None:
    await host.change(OLD)
    assert host.moves.empty(), "an existing address may be a floating one"
    await host.change(eth0=NEW)
    async with asyncio.timeout(TIMEOUT_S):
        moved = await host.moves.get()
    assert (moved.advertise, moved.data_path, moved.data_path_advertise) == (NEW, NEW, NEW)
    assert (moved.gossip_advertise, moved.gossip_listen) == (f"{NEW}:7946", "0.0.0.0:7946")


async def test_address_that_returns_changes_nothing(host: Host) -> None:
    await host.change(OLD)
    await host.change(eth0=OLD)
    assert await host.await_error(lambda error: True) == ""
    assert host.moves.empty()


async def test_address_is_detected_again_after_the_timeout(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_address, "TIMEOUT_S", 0)
    await host.change(OLD)
    assert OLD in await host.await_error(bool)
    host.default = ELSEWHERE
    host.watch.check()
    async with asyncio.timeout(TIMEOUT_S):
        assert (await host.moves.get()).advertise == ELSEWHERE
    await host.await_error(lambda error: not error)


async def test_lost_configured_address_is_reported_not_replaced(
    named: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_address, "TIMEOUT_S", 0)
    named.default = NEW
    await named.change(OLD, eth0=NEW)
    error = await named.await_error(bool)
    assert error.startswith(f"no interface here has {OLD}, the address that other nodes send to: ")
    await named.change(eth0=OLD)
    await named.await_error(lambda error: not error)
    assert named.moves.empty()


def test_configured_addresses_survive_an_address_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "detect", lambda: OLD)
    own = config_of(tmp_path / "1", "--data-path-addr", ELSEWHERE).at(NEW)
    assert (own.gossip_advertise, own.data_path, own.data_path_advertise) == (
        f"{NEW}:7946",
        ELSEWHERE,
        ELSEWHERE,
    )
    behind = config_of(tmp_path / "2", "--data-path-advertise-addr", "203.0.113.7").at(NEW)
    assert (behind.data_path, behind.data_path_advertise) == (NEW, "203.0.113.7")


def test_bridge_with_only_containers_is_a_guest_bridge() -> None:
    def link(index: int, name: str, kind: str = "", master: int = 0) -> Link:
        return Link(index, name, kind, up=True, mac="", mtu=1500, master=master, peer=0)

    docker = {each.name: each for each in (link(1, "docker0", "bridge"), link(2, "veth1", "veth", 1))}
    assert is_guest_bridge("docker0", docker)
    assert not is_guest_bridge("docker0", docker | {"eth0": link(3, "eth0", master=1)})
    assert not is_guest_bridge("veth1", {"veth1": replace(docker["veth1"], master=0)})
