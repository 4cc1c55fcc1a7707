"""The loss of one of three servers. A stopped process, like one without power, neither answers nor resets."""

import asyncio
import gc
import signal
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import pytest
from tests.kv.administration import assert_consul_lost_an_agent, deregister_from_consul, is_leader
from tests.kv.servers import HAS_REAL_CONSUL, KINDS, Server, pause, started, three
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry

from swarmnet.core.errors import SwarmnetError, Unavailable
from swarmnet.worker.network.kvstore.stores import connection
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.network.kvstore.stores.open import open_store
from swarmnet.worker.network.kvstore.stores.store import ABSENT, KeyValueStore

REPLICATING = KINDS if HAS_REAL_CONSUL else ("etcd", "zk")
"""Consul's stand-in runs only alone."""


@pytest.fixture(scope="module", params=REPLICATING)
def servers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[Server]]:
    with three(request.param, tmp_path_factory.mktemp(request.param)) as servers:
        yield servers


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


def client(stack: AsyncExitStack, *servers: Server) -> KeyValueStore:
    kind = servers[0].url.partition(":")[0]
    names = ",".join(each.url.partition("://")[2] for each in servers)
    store = open_store(parse(f"{kind}://{names}", [f"discovery.ttl={TIMEOUT_S:.0f}"]))
    stack.push_async_callback(store.close)
    return store


async def leader_first(servers: list[Server]) -> list[Server]:
    async def look() -> list[Server]:
        (leader,) = [each for each in servers if await is_leader(each.url)]
        return [leader, *(each for each in servers if each != leader)]

    return await retry(look, ValueError)


async def follow(store: KeyValueStore, key: str, watching: asyncio.Event) -> None:
    """Watch as the registry does, until the key exists."""

    async def watch() -> None:
        async with aclosing(store.watch("x/")) as seen:
            async for update in seen:
                watching.set()
                if key in update.entries:
                    return

    await retry(watch, Unavailable)


@pytest.mark.parametrize("lost", ["follower", "leader"])
async def test_watch_and_lease_outlast_a_silent_server(
    servers: list[Server], lost: str, stack: AsyncExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    """Both hosts use the lost server, and one only watches. `pytest -s` shows the delay."""
    order = (await leader_first(servers))[:: 1 if lost == "leader" else -1]
    writer, watcher = client(stack, *order), client(stack, *order)
    lease = await retry(lambda: watcher.grant(TIMEOUT_S), Unavailable)
    await retry(lambda: watcher.put(f"alive/{lost}", b"1", expect=ABSENT, lease=lease), SwarmnetError)
    await retry(lambda: writer.get("x/a"), Unavailable)
    following = asyncio.create_task(follow(watcher, f"x/{lost}", watching := asyncio.Event()))
    stack.callback(following.cancel)
    await watching.wait()

    pause(order[0])
    stack.callback(order[0].process.send_signal, signal.SIGCONT)
    began = time.monotonic()
    await retry(lambda: writer.put(f"x/{lost}", b"1", expect=ABSENT), SwarmnetError)
    await asyncio.wait_for(following, TIMEOUT_S)

    print(f"{order[0].url}: the loss of a {lost} delayed a change by {time.monotonic() - began:.1f} s")
    if order[0].url.startswith("consul"):  # removing a dead agent ends its sessions
        await retry(lambda: assert_consul_lost_an_agent(order[1].url), AssertionError)
        assert await retry(lambda: watcher.keep(lease), Unavailable)
        await deregister_from_consul(order[1].url, f"s{servers.index(order[0])}")
    assert await retry(lambda: watcher.keep(lease), Unavailable)
    assert await retry(lambda: writer.get(f"alive/{lost}"), Unavailable) is not None
    gc.collect()
    assert not [each.getMessage() for each in caplog.records if each.name == "asyncio"]


@pytest.mark.parametrize("kind", KINDS)
async def test_watch_alone_notices_a_silent_server(
    kind: str, tmp_path: Path, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", TIMEOUT_S)
    with started(kind, tmp_path) as server:
        seen = await stack.enter_async_context(aclosing(client(stack, server).watch("x/")))
        await anext(seen)
        monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.2)
        pause(server)
        async with asyncio.timeout(TIMEOUT_S / 2):
            with pytest.raises(Unavailable, match=r"no answer within 0\.2 s"):
                await anext(seen)


@pytest.mark.parametrize("servers", ["zk"], indirect=True)
async def test_zookeeper_follower_serves_no_read_without_its_leader(
    servers: list[Server], stack: AsyncExitStack
) -> None:
    """It cannot know what it has missed, yet it would answer from its own copy."""
    leader, follower, _ = await leader_first(servers)
    getter, scanner = client(stack, follower), client(stack, follower)
    for each in (getter, scanner):
        await retry(lambda: each.get("x/a"), Unavailable)  # noqa: B023

    pause(leader)
    stack.callback(leader.process.send_signal, signal.SIGCONT)
    answers = await asyncio.gather(getter.get("x/a"), scanner.scan("x/"), return_exceptions=True)

    assert all(isinstance(each, Unavailable) for each in answers), answers


async def test_one_server_names_all_members(servers: list[Server], stack: AsyncExitStack) -> None:
    with pytest.MonkeyPatch.context() as patch:  # they all run on loopback
        patch.setattr("swarmnet.worker.network.kvstore.stores.store._locates_member", lambda _: True)
        first, *_ = await leader_first(servers)
        found = await retry(client(stack, first).members, Unavailable)
    # Only etcd tells the others' ports for clients.
    told = servers if first.url.startswith("etcd") else [first]
    assert {each.url.partition("://")[2] for each in told} < found
    assert len(found) == {"etcd": 6, "zk": 7, "consul": 4}[first.url.partition(":")[0]]
