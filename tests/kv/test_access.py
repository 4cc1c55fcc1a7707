"""Permissions, the renewal of credentials, and the errors of a store that answers but refuses."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from kazoo.exceptions import NoAuthError
from structlog.testing import capture_logs
from tests.kv.administration import MINIMAL, NEW, OLD, USER, Guard, ask_etcd, guarded, zookeeper
from tests.kv.certificates import Authority
from tests.kv.host import Host, create
from tests.kv.servers import HOST, KINDS, configured, running
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry, until

from swarmnet.core.errors import Unavailable
from swarmnet.worker.network.kvstore.stores import connection
from swarmnet.worker.network.kvstore.stores.address import parse
from swarmnet.worker.network.kvstore.stores.open import open_store
from swarmnet.worker.network.kvstore.stores.store import ABSENT, KeyValueStore

ROOT = "prod/swarmnet/1/"
Open = Callable[..., KeyValueStore]


@pytest.fixture(autouse=True)
def patient_and_eager(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(connection, "CHECK_S", 0.1)
    monkeypatch.setattr("swarmnet.worker.network.kvstore.registry.INITIALIZE_DELAY_S", 0)
    caplog.set_level(1)
    caplog.set_level(logging.INFO, "kazoo")  # the operator's client
    caplog.handler.setLevel(1)
    yield
    assert not [each for each in caplog.get_records("call") if OLD[:-1] in each.getMessage()]


@pytest.fixture
async def connect() -> AsyncIterator[Open]:
    stores = []

    def open_one(url: str, *options: str) -> KeyValueStore:
        stores.append(open_store(parse(f"{url}/prod", (*options, f"discovery.ttl={TIMEOUT_S:.0f}"))))
        return stores[-1]

    yield open_one
    for store in stores:
        await store.close()


@pytest.fixture(params=KINDS)
async def guard(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Guard]:
    async with guarded(request.param, tmp_path / "server") as guard:
        yield guard


def login(file: Path, *passwords: str) -> tuple[str, str]:
    file.write_text("".join(f"{each}\n" for each in passwords))
    return f"kv.user={USER}", f"kv.passwordfile={file}"


async def use_everything(store: KeyValueStore, name: str = "a") -> None:
    """Make each kind of request."""
    key, lease = f"{ROOT}present/{name}", await store.grant(TIMEOUT_S)
    async with aclosing(store.watch(ROOT)) as seen:
        await anext(seen)
        version = await store.put(key, b"1", expect=ABSENT, lease=lease)
        assert key in (await anext(seen)).entries
    version = await store.put(key, b"2", expect=version or 0, lease=lease)
    assert await store.keep(lease)
    assert key in await store.scan(ROOT)
    assert await store.delete(key, expect=version or 0)


async def refusal_of(store: KeyValueStore) -> str:
    with pytest.raises(Unavailable) as caught:
        await use_everything(store)
    assert caught.value.status == "UNAVAILABLE"
    assert caught.value.hint
    assert "cannot reach" not in str(caught.value)
    assert OLD[:-1] not in str(caught.value)
    return str(caught.value)


async def test_documented_permissions_are_needed_and_enough(
    guard: Guard, connect: Open, tmp_path: Path
) -> None:
    store, rights = connect(guard.url, *login(tmp_path / "password", OLD)), MINIMAL[guard.kind]
    for missing in rights:
        await guard.allow(OLD, tuple(each for each in rights if each != missing))
        what = f" for {missing}" if guard.kind == "consul" else ""
        assert f"lacks a permission{what}" in await refusal_of(store)

    await guard.allow(OLD, rights)

    await use_everything(store)
    host = Host(store, tmp_path / "host", 1, "prod", ttl_s=TIMEOUT_S)
    try:
        await host.present()
        await create(host, "blue")
        assert await host.run("blue")
    finally:
        await host.close()
    assert "denied access: it requires a" in await refusal_of(connect(guard.url))


async def test_corrected_password_file_needs_no_restart(guard: Guard, connect: Open, tmp_path: Path) -> None:
    await guard.allow(NEW, MINIMAL[guard.kind])
    store = connect(guard.url, *login(file := tmp_path / "password", OLD))
    error = await refusal_of(store)
    assert "denied access" in error
    assert str(file) in error

    file.write_text("")
    assert f"{file} for the cluster store has an empty first line" in await refusal_of(store)
    file.unlink()
    assert f"cannot read {file}" in await refusal_of(store)

    file.write_text(f"\ufeff{NEW}\r\n\r\n")
    await use_everything(store)


@pytest.mark.parametrize("guard", ["etcd", "consul"], indirect=True)
async def test_lease_outlasts_a_new_password(guard: Guard, connect: Open, tmp_path: Path) -> None:
    await guard.allow(OLD, MINIMAL[guard.kind])
    store = connect(guard.url, *login(tmp_path / "password", OLD))
    lease = await store.grant(TIMEOUT_S)
    await guard.allow(NEW, MINIMAL[guard.kind])
    login(tmp_path / "password", NEW)

    if guard.kind == "etcd":  # it logs in again, and so needs no failure to read the file
        await store.get(f"{ROOT}a")
    else:
        await retry(lambda: store.get(f"{ROOT}a"), Unavailable)

    assert await store.keep(lease)


@pytest.mark.parametrize("guard", ["etcd"], indirect=True)
async def test_etcd_token_is_renewed_without_an_error(guard: Guard, connect: Open, tmp_path: Path) -> None:
    await guard.allow(OLD, MINIMAL["etcd"])
    store = connect(guard.url, *login(tmp_path / "password", OLD))
    await use_everything(store)
    await guard.allow(OLD, MINIMAL["etcd"])  # setting a password ends the user's tokens

    assert all(await asyncio.gather(*(store.put(f"{ROOT}{n}", b"1", expect=ABSENT) for n in range(3))))


@pytest.mark.parametrize("with_certificate", [False, True])
async def test_etcd_authentication_is_turned_on_and_off_without_an_error(
    connect: Open, tmp_path: Path, with_certificate: bool
) -> None:
    """Without a token, etcd takes the certificate's name for the user."""
    Authority().issue(tls := tmp_path / "tls", HOST)
    secured = f"{HOST}:{free_port()}"
    files = {"trusted-ca-file": "root", "cert-file": "certificate", "key-file": "key"}
    options = [f"--{option}={tls}/{name}.pem" for option, name in files.items()]
    options += ["--client-cert-auth", f"--listen-client-urls={{url}},https://{secured}"]
    async with guarded("etcd", tmp_path / "server", *options) as guard:
        await guard.allow(OLD, MINIMAL["etcd"])
        await ask_etcd(guard.url, "auth/disable", await guard.etcd_token())
        own = login(tmp_path / "password", OLD)
        store = (
            connect(f"etcd://{secured}", *own, *tls_options(tls))
            if with_certificate
            else connect(guard.url, *own)
        )
        lease = await store.grant(TIMEOUT_S)
        async with aclosing(store.watch("prod/swarmnet/watched/")) as seen:
            await anext(seen)
            for number, change in enumerate(("enable", "disable", "enable")):
                await ask_etcd(guard.url, f"auth/{change}", await guard.etcd_token() if number == 1 else "")
                assert await store.put(key := f"prod/swarmnet/watched/{number}", b"1", expect=ABSENT)
                assert key in (await anext(seen)).entries
                assert await store.keep(lease)
                await use_everything(store)


@pytest.mark.parametrize("guard", ["consul"], indirect=True)
async def test_keys_that_consul_hides_do_not_look_deleted(
    guard: Guard, connect: Open, tmp_path: Path
) -> None:
    await guard.allow(OLD, MINIMAL["consul"])
    store = connect(guard.url, *login(tmp_path / "password", OLD))
    assert await store.put(f"{ROOT}a", b"1", expect=ABSENT)
    async with aclosing(store.watch(ROOT)) as seen:
        await anext(seen)
        await guard.allow(OLD, ("sessions",))
        for asked in (anext(seen), store.scan(ROOT)):
            with pytest.raises(Unavailable, match="lacks a permission for keys"):
                await asked


@pytest.mark.parametrize("guard", ["zk"], indirect=True)
async def test_zookeeper_password_changes_on_running_hosts(
    guard: Guard, connect: Open, tmp_path: Path
) -> None:
    """The steps of docs/store-access.md. After each step on each host, both hosts must be able to work."""
    await guard.allow(OLD, ("create", "admin"))
    files = [tmp_path / f"password{n}" for n in range(2)]
    stores = [connect(guard.url, *login(each, OLD)) for each in files]
    hosts = [Host(each, tmp_path / str(n), n, "prod", ttl_s=TIMEOUT_S) for n, each in enumerate(stores, 1)]
    try:
        for host in hosts:
            await host.present()
        leases = [await each.grant(TIMEOUT_S) for each in stores]
        for step, passwords in enumerate(((OLD, NEW), (NEW, OLD), (NEW,))):
            for number, (file, host) in enumerate(zip(files, hosts, strict=True)):
                with capture_logs() as logs:
                    login(file.with_suffix(".new"), *passwords)
                    file.with_suffix(".new").replace(file)
                    await until(lambda: any(each["event"] == "watching the cluster store" for each in logs))
                await create(host, f"net{step}{number}")
                for each in hosts:
                    await each.until(lambda: f"net{step}{number}" in str(each.registry.cache.networks))  # noqa: B023
                    assert await each.run(f"net{step}{number}")
        assert [await each.grant(TIMEOUT_S) for each in stores] == leases
    finally:
        for host in hosts:
            await host.close()
    keys = await stores[0].scan(ROOT)
    with zookeeper(guard.url, OLD) as former:
        for key in ("prod/swarmnet", ROOT, *keys):
            with pytest.raises(NoAuthError):
                former.get(f"/{key}")
        with pytest.raises(NoAuthError):
            former.create("/prod/other")


async def test_etcd_quota_alarm_is_named(connect: Open, tmp_path: Path) -> None:
    with configured("etcd", tmp_path) as url:
        store = connect(url)
        member = (await ask_etcd(url, "maintenance/status"))["header"]["member_id"]
        await ask_etcd(url, "maintenance/alarm", action="ACTIVATE", memberID=member, alarm="NOSPACE")
        error = await refusal_of(store)
        assert "space quota is exceeded" in error
        assert "etcdctl alarm disarm" in error

        await ask_etcd(url, "maintenance/alarm", action="DEACTIVATE", memberID=member, alarm="NOSPACE")
        await use_everything(store)


def tls_options(folder: Path) -> list[str]:
    names = {"cacert": "root", "cert": "certificate", "key": "key"}
    return [f"kv.{option}file={folder}/{name}.pem" for option, name in names.items()]


@pytest.mark.parametrize("kind", KINDS)
async def test_renewed_tls_files_need_no_restart(kind: str, connect: Open, tmp_path: Path) -> None:
    authority, own = Authority(), tmp_path / "own"
    authority.issue(tmp_path / "theirs", HOST)
    Authority().issue(own, HOST)
    with running(kind, tmp_path / kind, tls=tmp_path / "theirs") as url:
        store = connect(url, *tls_options(own))
        assert "cannot verify the certificate" in await refusal_of(store)

        authority.issue(own, HOST, expired=True)
        assert f"certificate {own}/certificate.pem for the cluster store expired at" in await refusal_of(
            store
        )

        authority.issue(own, HOST)
        for file in own.iterdir():
            whole = file.read_text()
            file.write_text(whole[: len(whole) // 2])
            assert f"cannot be used: {file} holds no" in await refusal_of(store)
            file.unlink()
            assert f"cannot read {file}" in await refusal_of(store)
            file.write_text(whole)
        for file, encoding in zip(sorted(own.iterdir()), ("utf-8-sig", "utf-16", "utf-8-sig"), strict=True):
            file.write_text(f"{file.read_text()}\n", encoding, newline="\r\n")
        await use_everything(store)
        await store.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_expired_server_certificate_is_named(kind: str, connect: Open, tmp_path: Path) -> None:
    authority = Authority()
    authority.issue(tmp_path / "theirs", HOST, expired=True)
    authority.issue(tmp_path / "own", HOST)
    with running(kind, tmp_path / kind, tls=tmp_path / "theirs") as url:
        error = await refusal_of(connect(url, *tls_options(tmp_path / "own")))

    assert f"server {url.partition('://')[2]}, or of its CA, has expired" in error


@pytest.mark.parametrize("kind", ["Ed25519", "ECDSA P-521"])
@pytest.mark.parametrize("side", ["own", "theirs"])
async def test_key_type_that_grpc_lacks_is_named(kind: str, side: str, connect: Open, tmp_path: Path) -> None:
    authority = Authority()
    key = (
        ed25519.Ed25519PrivateKey.generate() if kind == "Ed25519" else ec.generate_private_key(ec.SECP521R1())
    )
    for each in ("own", "theirs"):
        authority.issue(tmp_path / each, HOST, key=key if each == side else None)
    with running("etcd", tmp_path / "etcd", tls=tmp_path / "theirs") as url:
        error = await refusal_of(connect(url, *tls_options(tmp_path / "own")))

    holder = f"{tmp_path}/own/certificate.pem" if side == "own" else f"server {url.partition('://')[2]}"
    assert f"{holder} has an {kind} key" in error
