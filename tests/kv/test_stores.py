"""The cluster store clients against real etcd and ZooKeeper servers and a fake Consul."""

import asyncio
import re
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from pathlib import Path

import pytest
from tests.kv.administration import ask_etcd, delete_tree
from tests.kv.certificates import write_certificates
from tests.kv.host import Host, create
from tests.kv.servers import HOST, KINDS, pause, running, started
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.errors import (
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from swarmnet.worker.network.kvstore.stores import connection
from swarmnet.worker.network.kvstore.stores import open as open_module
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.network.kvstore.stores.open import check_client, open_store
from swarmnet.worker.network.kvstore.stores.store import ABSENT, MAX_VALUE_BYTES, Entry, KeyValueStore

SHORT_TTL_S = 2.0
"""The TTL of a lease that a test lets expire. All other leases outlast any pause of a busy machine."""
_REJECTED = "denied access: .*certificate|the server closed the connection"
"""The various errors with which servers reject a client certificate after the handshake."""


@pytest.fixture(scope="module", params=KINDS)
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running(request.param, tmp_path_factory.mktemp(request.param)) as url:
        yield url


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the call timeout: on a busy machine etcd can take seconds to check a password."""
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", TIMEOUT_S)


def client(url: str) -> KeyValueStore:
    address = parse(url, ())
    return open_store(type(address)(address.kind, address.servers, address.prefix, ttl_s=TIMEOUT_S))


@pytest.fixture
async def store(url: str) -> AsyncIterator[KeyValueStore]:
    store = client(url)
    yield store
    await store.close()


async def test_write_requires_the_expected_version(store: KeyValueStore) -> None:
    first = await store.put("swap/a", b"1", expect=ABSENT)
    assert first is not None
    assert await store.put("swap/a", b"2", expect=ABSENT) is None
    assert await store.get("swap/a") == Entry(b"1", first)
    second = await store.put("swap/a", b"2", expect=first)
    assert second is not None
    assert await store.put("swap/a", b"3", expect=first) is None
    assert not await store.delete("swap/a", expect=first)
    assert await store.delete("swap/a", expect=second)
    assert await store.get("swap/a") is None
    again = await store.put("swap/a", b"1", expect=ABSENT)
    assert again is not None
    assert again > second


async def test_only_one_concurrent_create_succeeds(url: str) -> None:
    clients = [client(url) for _ in range(4)]
    try:
        made = await asyncio.gather(
            *(each.put(f"race/{n}", b"x", expect=ABSENT) for n in range(10) for each in clients)
        )
        assert sum(each is not None for each in made) == 10
        assert len(await clients[0].scan("race/")) == 10
    finally:
        for store in clients:
            await store.close()


async def test_watch_yields_all_entries_and_then_changes(store: KeyValueStore) -> None:
    known = await store.put("watched/deep/a", b"1", expect=ABSENT)
    await store.put("watchful", b"none of it", expect=ABSENT)
    assert known is not None
    async with asyncio.timeout(TIMEOUT_S), aclosing(store.watch("watched/")) as seen:
        first = await anext(seen)
        assert first.whole
        assert {key: row.value for key, row in first.entries.items() if row} == {"watched/deep/a": b"1"}
        changes: dict[str, Entry | None] = {}
        await store.put("watched/deep/b", b"2", expect=ABSENT)
        version = await store.put("watched/deep/a", b"3", expect=known)
        async for change in seen:
            assert not change.whole
            changes |= change.entries
            if {"watched/deep/a", "watched/deep/b"} <= changes.keys():
                break
        assert changes["watched/deep/a"] == Entry(b"3", version or 0)
        await store.delete("watched/deep/a", expect=version or 0)
        async for change in seen:
            if "watched/deep/a" in change.entries:
                assert change.entries["watched/deep/a"] is None
                break


@pytest.mark.parametrize("written_back", ["at once", "later"])
async def test_watch_and_writes_outlast_the_deletion_of_the_whole_prefix(
    url: str, store: KeyValueStore, written_back: str
) -> None:
    top, lease = f"gone-{written_back[0]}", await store.grant(TIMEOUT_S)
    root = f"{top}/swarmnet/1/"
    leases = {f"{root}networks": "", f"{root}endpoints/blue/1": "", f"{root}present/1": lease}
    known: dict[str, Entry | None] = {}

    async def write(value: bytes) -> dict[str, Entry | None]:
        return {
            key: Entry(value, await store.put(key, value, expect=ABSENT, lease=held) or 0)
            for key, held in leases.items()
        }

    async def watch_until(wanted: dict[str, Entry | None]) -> None:
        while known != wanted:
            known.update((await anext(seen)).entries)

    async with asyncio.timeout(TIMEOUT_S), aclosing(store.watch(root)) as seen:
        assert not (await anext(seen)).entries
        for value in (b"1", b"2", b"3"):
            await watch_until(await write(value))
            await delete_tree(url, top)
            if written_back == "later":
                await watch_until(dict.fromkeys(leases))
    assert await store.keep(lease)


async def test_leased_key_can_be_taken_over_and_expires_with_its_lease(url: str) -> None:
    before, after, observer = (client(url) for _ in range(3))
    try:
        old = await before.grant(TIMEOUT_S)
        version = await before.put("present/1", b"old", expect=ABSENT, lease=old)
        assert version is not None
        assert await before.keep(old)
        new = await after.grant(SHORT_TTL_S)
        assert await after.put("present/1", b"new", expect=version, lease=new) is not None
        await before.close()
        async with asyncio.timeout(TIMEOUT_S), aclosing(observer.watch("present/")) as seen:
            entry = (await anext(seen)).entries["present/1"]
            assert entry is not None
            assert entry.value == b"new"
            await after.close()
            async for change in seen:
                if change.entries == {"present/1": None}:
                    break
        assert not await after.keep(new)  # as after a long pause
        assert await after.put("present/1", b"late", expect=ABSENT, lease=new) is None
    finally:
        for store in (before, after, observer):
            await store.close()


async def test_hosts_share_networks_and_get_distinct_addresses(url: str, tmp_path: Path) -> None:
    stores = [client(url) for _ in range(2)]
    hosts = [Host(store, tmp_path / str(n), n, "two") for n, store in enumerate(stores, start=1)]
    try:
        for host in hosts:
            await host.present()
        network_id = await create(hosts[0], "blue")
        given = await asyncio.gather(*(each.run("blue") for _ in range(5) for each in hosts))
        assert len(set(given)) == 10
        await hosts[0].until(lambda: len(hosts[0].registry.cache.endpoints[network_id]) == 10)
    finally:
        for host in hosts:
            await host.close()
        for store in stores:
            await store.close()


async def test_value_size_limit_is_exact(url: str, store: KeyValueStore) -> None:
    limit = MAX_VALUE_BYTES[url.partition(":")[0]]
    with pytest.raises(ResourceExhausted, match=f"at most {limit}"):
        await store.put("large", bytes(limit + 1), expect=ABSENT)
    longest = (bytes(range(1, 251)) * 2000)[:limit]
    version = await store.put("large", longest, expect=ABSENT, lease=await store.grant(TIMEOUT_S))
    assert version is not None
    assert await store.get("large") == Entry(longest, version)


async def test_slow_or_dead_store_raises_errors_and_ends_watches(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = url.partition(":")[0]
    with started(kind, tmp_path) as server:
        store = client(server.url)
        seen = store.watch("x/")
        assert (await anext(seen)).whole
        with monkeypatch.context() as patch:
            patch.setattr(connection, "CALL_TIMEOUT_S", 0.2)
            pause(server)
            with pytest.raises(OutcomeUnknown, match="did not answer in time"):
                await store.put("x/a", b"1", expect=ABSENT)
            with pytest.raises(Unavailable, match=r"cannot reach the cluster .*: no answer within 0.2 s"):
                await store.get("x/a")
            server.process.send_signal(signal.SIGCONT)
        assert await store.put("x/b", b"1", expect=ABSENT)
        monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 1)
    try:
        with pytest.raises(Unavailable, match="cannot reach the cluster store at"):
            async for _ in seen:
                pass
        with pytest.raises(Unavailable, match="cannot reach the cluster store at"):
            await store.get("x/a")
    finally:
        await store.close()


async def test_compaction_ends_a_watch_and_a_new_watch_catches_up(tmp_path: Path) -> None:
    with running("etcd", tmp_path) as url:
        store = client(url)
        try:
            seen = store.watch("x/")
            assert (await anext(seen)).whole
            version = await store.put("x/a", b"1", expect=ABSENT)
            version = await store.put("x/a", b"2", expect=version or 0)
            await ask_etcd(url, "kv/compaction", revision=str(version), physical=True)
            with pytest.raises(Unavailable, match=f"changes before {version} are not kept"):
                await anext(seen)
            assert (await anext(store.watch("x/"))).entries == {"x/a": Entry(b"2", version or 0)}
        finally:
            await store.close()


async def test_client_fails_over_to_another_server(url: str) -> None:
    kind, _, alive = url.partition("://")
    store = client(f"{kind}://{HOST}:{free_port()},{alive}")
    try:
        assert await store.get("x/a") is None
    finally:
        await store.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_failover_ends_a_watch_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """If the failover looked like a cancellation, the watch would end silently and never restart."""
    with started(kind, tmp_path) as server:
        store = client(f"{server.url},{HOST}:{free_port()}")
        seen = store.watch("x/")
        assert (await anext(seen)).whole
        watching = asyncio.create_task(anext(seen))  # type: ignore[arg-type]
        monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.2)
        pause(server)
        with pytest.raises(Unavailable):
            await store.get("x/a")
        server.process.kill()
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(Unavailable, match="cannot reach the cluster store at"):
                await watching
        await store.close()


@pytest.mark.parametrize("kind", KINDS)
def test_missing_client_library_error_fits_the_installation(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hint(*installed: str) -> str:
        monkeypatch.setattr(open_module, "find_spec", lambda name: name if name in installed else None)
        with pytest.raises(FailedPrecondition, match=f"{kind}:// is not installed") as refused:
            check_client(parse(f"{kind}://{HOST}", ()))
        return refused.value.hint

    extra = {"zk": "zookeeper"}.get(kind, kind)
    check_client(parse(f"{kind}://{HOST}", ()))
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(sys, "executable", "/venv/bin/python")
    assert hint("pip") == f"/venv/bin/python -m pip install 'swarmnet[{extra}]'"
    assert f"uv pip install --python /venv/bin/python 'swarmnet[{extra}]'" in hint()
    (tmp_path / "sbom.cdx.json").touch()
    assert hint().endswith("Reinstall the package.")


async def _put_until_nothing_is_sent(store: KeyValueStore) -> None:
    """Retry a write until the client notices the lost connection and raises Unavailable."""
    while True:
        with suppress(OutcomeUnknown):
            await store.put("x/b", b"1", expect=ABSENT)


@pytest.mark.parametrize("kind", ["etcd", "consul"])  # ZooKeeper's client reads before it writes
async def test_write_in_flight_when_the_store_dies_has_an_unknown_outcome(tmp_path: Path, kind: str) -> None:
    with started(kind, tmp_path) as server:
        store = client(server.url)
        assert await store.put("x/a", b"1", expect=ABSENT)
        pause(server)
        writing = asyncio.create_task(store.put("x/b", b"1", expect=ABSENT))
        assert not (await asyncio.wait({writing}, timeout=0.5))[0]
    try:
        with pytest.raises(OutcomeUnknown):
            await writing
        with pytest.raises(Unavailable):
            await _put_until_nothing_is_sent(store)
    finally:
        await store.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_tls_authenticates_both_store_and_client(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for folder in (ours, theirs):
        folder.mkdir()
        write_certificates(folder, HOST)
    with running(kind, tmp_path / kind, tls=ours) as url:
        for files, reason in (
            ({"cacert": ours, "cert": ours, "key": ours}, ""),
            ({"cacert": theirs, "cert": ours, "key": ours}, "cannot verify the certificate of .* server"),
            ({"cacert": ours, "cert": theirs, "key": theirs}, _REJECTED),
            ({"cacert": ours}, _REJECTED),
        ):
            names = {"cacert": "root", "cert": "certificate", "key": "key"}
            store = open_store(
                parse(url, [f"kv.{name}file={at}/{names[name]}.pem" for name, at in files.items()])
            )
            try:
                if reason:
                    message = await _refusal(store, monkeypatch)
                    assert re.search(reason, message), message
                else:  # a Java server's first handshake is slow
                    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", TIMEOUT_S)
                    assert await store.put("a", b"1", expect=ABSENT)
            finally:
                await store.close()


async def _refusal(store: KeyValueStore, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the connection error, retrying with longer timeouts while it is only a timeout."""
    for timeout_s in (1.0, 5.0, TIMEOUT_S):
        monkeypatch.setattr(connection, "CALL_TIMEOUT_S", timeout_s)
        with pytest.raises(Unavailable) as caught:
            await store.get("a")
        if "no answer within" not in str(caught.value):
            break
    return str(caught.value)


def test_mismatched_tls_files_are_rejected_when_parsed(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        write_certificates(tmp_path / name, HOST)
    files = {"cacert": "a/root", "cert": "a/certificate", "key": "b/key"}
    with pytest.raises(InvalidArgument, match="TLS files for the cluster store cannot be used"):
        parse("etcd://h", [f"kv.{name}file={tmp_path}/{file}.pem" for name, file in files.items()])
