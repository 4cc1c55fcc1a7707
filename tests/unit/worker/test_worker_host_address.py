"""The choice of a worker's addresses, and their changes while it runs."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.fake_addresses import FakeAddresses

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker import command
from swarmnet.worker.address import host_address
from swarmnet.worker.address.host_address import AddressWatch, for_joining, is_guest_bridge, remember
from swarmnet.worker.config import Config
from swarmnet.worker.network.netlink.rtnetlink import Link

OLD, NEW, SHARED, ELSEWHERE = "10.0.0.21", "10.0.0.77", "10.0.0.100", "10.8.0.2"
PUBLIC = "203.0.113.7"


class Host(FakeAddresses):
    """A fake host with a default route on eth0 and a VPN, and a watch of its addresses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(monkeypatch, {OLD: "eth0", SHARED: "eth0", ELSEWHERE: "wg0"}, OLD)
        self.moves: asyncio.Queue[Config] = asyncio.Queue()
        self.errors: asyncio.Queue[str] = asyncio.Queue()
        self.read = asyncio.Event()
        self.jobs: list[asyncio.Task[None]] = []

    def addresses(self) -> dict[str, str]:
        self.read.set()
        return super().addresses()

    async def start(self, config: Config) -> Host:
        self.watch = AddressWatch(config, self.moves.put, self.errors.put_nowait)
        self.jobs.append(asyncio.create_task(self.watch.run()))
        await self.await_error(lambda error: not error)
        return self

    async def moved(self) -> Config:
        return await asyncio.wait_for(self.moves.get(), TIMEOUT_S)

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


def addresses_of(config: Config) -> tuple[str, str, str]:
    return config.gossip_advertise, config.data_path, config.data_path_advertise


@pytest.fixture(autouse=True)
async def idle(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    host = Host(monkeypatch)
    yield host
    await cancel_and_wait(*host.jobs)


@pytest.fixture
async def host(idle: Host, tmp_path: Path) -> Host:
    return await idle.start(config_of(tmp_path))


@pytest.fixture
async def named(idle: Host, tmp_path: Path) -> Host:
    return await idle.start(config_of(tmp_path, "--advertise-addr", OLD))


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ("", (f"{ELSEWHERE}:7946", ELSEWHERE, ELSEWHERE)),
        (f"--advertise-addr {SHARED}", (f"{SHARED}:7946", SHARED, SHARED)),
        ("--advertise-addr eth0", (f"{OLD}:7946", OLD, OLD)),
        ("--data-path-addr eth0", (f"{ELSEWHERE}:7946", OLD, OLD)),
        (f"--advertise-addr {PUBLIC}", (f"{PUBLIC}:7946", ELSEWHERE, PUBLIC)),
        (f"--data-path-advertise-addr {PUBLIC}", (f"{PUBLIC}:7946", ELSEWHERE, PUBLIC)),
        (f"--advertise-addr {PUBLIC} --data-path-addr {OLD}", (f"{PUBLIC}:7946", OLD, OLD)),
    ],
)
async def test_addresses_after_joining_through_the_vpn_and_restarting(
    tmp_path: Path, options: str, wanted: tuple[str, str, str]
) -> None:
    joined = await for_joining(config_of(tmp_path, *options.split()), ["10.8.0.1"], ["10.0.0.1:2377"])
    assert addresses_of(joined) == wanted
    remember(joined)
    assert config_of(tmp_path, *options.split()) == joined


@pytest.mark.parametrize("given", ["127.0.0.1", "[fd00::1]:2378"])
async def test_loopback_and_the_other_ip_version_are_not_chosen(
    idle: Host, tmp_path: Path, given: str
) -> None:
    idle.has["fd00::7"] = "eth0"
    assert (await for_joining(config_of(tmp_path), [given], ["10.8.0.1:2377"])).advertise == ELSEWHERE


@pytest.mark.parametrize("options", [(), ("--advertise-addr", ELSEWHERE)])
async def test_worker_waits_for_its_vpn(
    idle: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    monkeypatch.setattr(host_address, "TIMEOUT_S", 0)
    remember(await for_joining(config_of(tmp_path, *options), ["10.8.0.1"], ["10.8.0.1:2377"]))
    await idle.start(config_of(tmp_path, *options))
    await idle.change(ELSEWHERE)
    assert ELSEWHERE in await idle.await_error(bool)
    assert idle.moves.empty()
    assert config_of(tmp_path, *options).data_path == ELSEWHERE


async def test_member_restarts_without_an_address_and_keeps_its_ip_version(
    idle: Host, tmp_path: Path
) -> None:
    remember(config_of(tmp_path))
    idle.has, idle.default = {"fd00::7": "eth0"}, "fd00::7"
    assert config_of(tmp_path).advertise == OLD


@pytest.mark.parametrize("text", ["", "[]", '{"address": "x"}'])
async def test_damaged_record_is_ignored(tmp_path: Path, text: str) -> None:
    (config_of(tmp_path).state_dir / "address.json").write_text(text)
    assert config_of(tmp_path).advertise == OLD


async def test_address_that_comes_up_late_is_not_nat(idle: Host, tmp_path: Path) -> None:
    await idle.start(config_of(tmp_path, "--advertise-addr", PUBLIC))
    await idle.change(eth2=PUBLIC)
    assert addresses_of(await idle.moved()) == (f"{PUBLIC}:7946", PUBLIC, PUBLIC)


@pytest.mark.parametrize(
    ("manager", "peers", "wanted"),
    [
        (OLD, ["10.8.0.3", "10.0.0.3"], ELSEWHERE),
        (OLD, ["10.0.0.3", "10.8.0.3"], OLD),
        ("10.0.0.1", ["10.8.0.3"], OLD),
    ],
)
async def test_only_the_first_hosts_worker_follows_its_first_peer(
    idle: Host, tmp_path: Path, manager: str, peers: list[str], wanted: str
) -> None:
    remember(await for_joining(config_of(tmp_path), [manager], [f"{manager}:2377"]))
    await idle.start(config_of(tmp_path))
    for peer in peers:
        idle.watch.observe_peers([f"{peer}:7946"])
        idle.watch.check()
        await idle.await_error(lambda error: not error)
    assert config_of(tmp_path).advertise == wanted
    assert idle.moves.qsize() == (wanted != OLD)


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


async def test_configured_addresses_survive_an_address_change(tmp_path: Path) -> None:
    own = config_of(tmp_path / "1", "--data-path-addr", ELSEWHERE).at(NEW)
    assert (own.gossip_advertise, own.data_path, own.data_path_advertise) == (
        f"{NEW}:7946",
        ELSEWHERE,
        ELSEWHERE,
    )
    behind = config_of(tmp_path / "2", "--data-path-advertise-addr", "203.0.113.7").at(NEW)
    assert (behind.data_path, behind.data_path_advertise) == (NEW, "203.0.113.7")


async def test_bridge_with_only_containers_is_a_guest_bridge() -> None:
    def link(index: int, name: str, kind: str = "", master: int = 0) -> Link:
        return Link(index, name, kind, up=True, mac="", mtu=1500, master=master, peer=0)

    docker = {each.name: each for each in (link(1, "docker0", "bridge"), link(2, "veth1", "veth", 1))}
    assert is_guest_bridge("docker0", docker)
    assert not is_guest_bridge("docker0", docker | {"eth0": link(3, "eth0", master=1)})
    assert not is_guest_bridge("veth1", {"veth1": replace(docker["veth1"], master=0)})


@pytest.mark.parametrize(
    "local", ["--data-path-addr=eth0", "--advertise-addr=eth0", f"--advertise-addr={OLD}"]
)
async def test_data_path_of_mixed_ip_versions_is_refused(tmp_path: Path, local: str) -> None:
    with pytest.raises(InvalidArgument, match=f"fd00::7 is IPv6, but .* {OLD} is not"):
        config_of(tmp_path, local, "--data-path-advertise-addr", "fd00::7")
