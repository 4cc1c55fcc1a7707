"""Failover between Consul servers, and TLS roots that Python 3.13 would reject."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.kv.certificates import write_certificates
from tests.kv.consul_stand_in import Agent, application, routes_of
from tests.support.timeouts import NEVER_S
from tests.support.waiting import retry, until

from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.worker.network.kvstore.stores import consul
from swarmnet.worker.network.kvstore.stores.address import Tls, parse
from swarmnet.worker.network.kvstore.stores.consul import Consul
from swarmnet.worker.network.kvstore.stores.store import ABSENT


@asynccontextmanager
async def servers(status: int, body: str) -> AsyncIterator[tuple[Consul, Consul, list[str]]]:
    """Yield a client of a failing and a healthy server, a client of the failing one, and its requests."""
    asked: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        if request.path != "/v1/status/leader":  # the probe before each connection
            asked.append(request.path)
        return web.Response(status=status, text=body)

    failing = web.Application()
    failing.router.add_route("*", "/{any:.*}", answer)
    async with TestServer(failing) as bad, TestServer(application()) as good:
        addresses = [f"{each.host}:{each.port}" for each in (bad, good)]
        both, alone = (
            Consul(parse(f"consul://{','.join(addresses)}", ())),
            Consul(parse(f"consul://{addresses[0]}", ())),
        )
        try:
            yield both, alone, asked
        finally:
            await both.close()
            await alone.close()


@pytest.mark.parametrize(
    ("status", "body"), [(500, "No known Consul servers"), (503, "later"), (429, "busy")]
)
async def test_client_fails_over_after_a_server_error(status: int, body: str) -> None:
    async with servers(status, body) as (store, alone, asked):
        assert await store.get("a") is None
        assert await store.put("a", b"1", expect=ABSENT) is not None
        assert len(asked) == 1

        with pytest.raises(Unavailable, match=f"{status} {body}"):
            await alone.get("a")


async def test_write_to_a_failing_server_has_an_unknown_outcome() -> None:
    async with servers(500, "leadership lost while committing log") as (store, _, asked):
        with pytest.raises(OutcomeUnknown, match="500 leadership lost"):
            await store.put("a", b"1", expect=ABSENT)

        assert asked == ["/v1/txn"]
        assert await store.put("a", b"1", expect=ABSENT) is not None


async def test_refused_member_list_keeps_the_connection() -> None:
    async with servers(403, "not through this proxy") as (_, store, asked):
        connection = await store._connector.current()
        assert (await store.members(), asked, connection.failure) == (set(), ["/v1/status/peers"], None)


async def test_lease_moves_to_a_session_on_the_next_agent() -> None:
    """Consul ends the sessions of an agent that it removes as dead."""
    cluster = Agent()
    async with TestServer(routes_of(cluster)) as first, TestServer(routes_of(cluster)) as second:
        store = Consul(parse(f"consul://{first.host}:{first.port},{second.host}:{second.port}", ()))
        lease = await store.grant(NEVER_S)
        assert await store.put("present", b"1", expect=ABSENT, lease=lease)
        (session,) = cluster.sessions
        await first.close()

        assert await retry(lambda: store.keep(lease), Unavailable)
        cluster.expire(session)

        assert await store.keep(lease)
        entry = await store.get("present")
        assert entry is not None
        assert entry.value == b"1"
        (session,) = cluster.sessions
        cluster.expire(session)
        assert not await store.keep(lease)
        assert await store.get("present") is None
        await store.close()


@pytest.mark.parametrize("is_restored", [False, True], ids=["tombstone expired", "backup restored"])
async def test_falling_index_is_an_error_only_if_keys_differ(is_restored: bool, monkeypatch) -> None:
    monkeypatch.setattr(consul, "CHECK_S", 0.05)
    cluster = Agent()
    async with TestServer(routes_of(cluster)) as server:
        store = Consul(parse(f"consul://{server.host}:{server.port}", ()))
        assert await store.put("p/kept", b"1", expect=ABSENT)
        assert await store.delete("p/gone", expect=await store.put("p/gone", b"1", expect=ABSENT) or 0)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(store.close)
            seen = await stack.enter_async_context(aclosing(store.watch("p/")))
            await anext(seen)
            cluster.index = cluster.rows["p/kept"]["ModifyIndex"]
            if is_restored:
                cluster.rows.clear()
                with pytest.raises(Unavailable, match="it has lost changes"):
                    await anext(seen)
                return
            update = asyncio.ensure_future(anext(seen))
            await until(lambda: update.done() or cluster.awaited_index == cluster.index)
            assert await store.put("p/new", b"1", expect=ABSENT)
            assert (await update).entries.keys() == {"p/new"}


async def test_root_without_key_usage_is_accepted_on_every_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ordinary = ssl.create_default_context

    def of_python_3_13(cafile: Path) -> ssl.SSLContext:
        context = ordinary(cafile=cafile)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    write_certificates(tmp_path, "127.0.0.1")
    server = ordinary(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(tmp_path / "certificate.pem", tmp_path / "key.pem")
    monkeypatch.setattr(ssl, "create_default_context", of_python_3_13)

    listening = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=server)
    async with listening:
        port = listening.sockets[0].getsockname()[1]
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=Tls(tmp_path / "root.pem").context())
        writer.close()
