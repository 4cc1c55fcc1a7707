"""The search for the cluster store's addresses, which are closed to containers."""

import asyncio
import socket
from pathlib import Path

import pytest
from tests.unit.memory_store import MemoryStore

from swarmnet.host.system import own_address
from swarmnet.worker.network.kvstore import store_servers
from swarmnet.worker.network.kvstore.store_servers import StoreServers
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.network.kvstore.stores.zookeeper import ensemble


class Scene:
    """A store and a name server. A name without an entry fails, and one with None never gets an answer."""

    def __init__(self, file: Path) -> None:
        self.file, self.store, self.changes = file, MemoryStore(), 0
        self.names: dict[str, list[str] | None] = {}

    async def getaddrinfo(self, host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        if host not in self.names:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if (found := self.names[host]) is None:
            await asyncio.Event().wait()
        return [(0, 0, 0, "", (each, 0)) for each in found or ()]

    async def start(self, servers: str) -> StoreServers:
        def count() -> None:
            self.changes += 1

        made = StoreServers(parse(f"etcd://{servers}", ()), self.store, self.file, count)
        await made.start()
        return made


@pytest.fixture
async def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    made = Scene(tmp_path / "servers.json")
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", made.getaddrinfo)
    monkeypatch.setattr(own_address, "addresses", lambda **_: {})
    return made


async def test_former_address_of_a_name_opens_later_and_only_after_an_answer(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene.names["kv"] = ["192.0.2.1", "2001:db8::1"]
    servers = await scene.start("kv:4001")
    assert servers.closed == (("192.0.2.1", 4001), ("2001:db8::1", 4001))
    scene.names["kv"] = ["192.0.2.2"]
    await servers.refresh()
    assert len(servers.closed) == 3
    monkeypatch.setattr(store_servers, "_KEPT_S", 0)
    del scene.names["kv"]
    await servers.refresh()
    assert (len(servers.closed), scene.changes) == (3, 2)
    scene.names["kv"] = ["192.0.2.2"]
    await servers.refresh()
    assert (servers.closed, scene.changes) == ((("192.0.2.2", 4001),), 3)


async def test_members_are_closed_until_the_store_names_others(scene: Scene) -> None:
    servers, scene.names["second"] = await scene.start("192.0.2.1"), ["192.0.2.2"]
    for told, closed in (
        ({"second:2380"}, "192.0.2.2"),
        (set(), "192.0.2.2"),
        ({"192.0.2.3:2380"}, "192.0.2.3"),
    ):
        scene.store.servers = told
        await servers.refresh()
        assert servers.closed == (("192.0.2.1", 2379), (closed, 2380))


async def test_addresses_stay_closed_after_a_restart_without_dns_and_the_store(scene: Scene) -> None:
    scene.names["kv"], scene.store.servers = ["192.0.2.1"], {"192.0.2.2:2379"}
    first = await scene.start("kv")
    await first.refresh()
    await first._writer.close()
    scene.names.clear()
    scene.store.away = True
    second = await scene.start("kv")
    assert second.closed == first.closed == (("192.0.2.1", 2379), ("192.0.2.2", 2379))
    await second.refresh()
    await second._writer.close()
    assert second.closed == first.closed
    assert (await scene.start("192.0.2.9")).closed == (("192.0.2.9", 2379),)


@pytest.mark.parametrize("saved", ["", "[", "7", '[["kv:2379"], [], {"kv:2379": ["no address"]}]'])
async def test_damaged_file_and_silent_dns_do_not_stop_the_start(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, saved: str
) -> None:
    monkeypatch.setattr(store_servers, "_FIRST_LOOKUP_S", 0.01)
    scene.file.write_text(saved)
    scene.names["kv"] = None
    assert (await scene.start("kv,192.0.2.1")).closed == (("192.0.2.1", 2379),)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("", ""),
        ("server.1=a:2888:3888:participant\nversion=0", "a:2281 a:2888 a:3888"),
        ("server.1=a:1:2:observer;0.0.0.0:3\nserver.2=b:1:2;4", "a:1 a:2 a:3 a:2281 b:1 b:2 b:4 b:2281"),
        ("server.1=[fd00::1]:1:2|b:1:2;[::]:2281", "[fd00::1]:1 [fd00::1]:2 [fd00::1]:2281 b:1 b:2 b:2281"),
        ("server.1=0.0.0.0:2888:3888:participant;127.0.0.1:2181", ""),
    ],
)
def test_zookeepers_configuration_names_its_ports(config: str, expected: str) -> None:
    assert ensemble(config, 2281) == set(expected.split())
