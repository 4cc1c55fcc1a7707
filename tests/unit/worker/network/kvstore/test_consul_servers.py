"""Consul's servers that answer and are of no use, and certificates that Python has become strict about."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.kv.certificates import write_certificates
from tests.kv.consul_stand_in import application

from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.worker.network.kvstore.stores.address import Tls, parse
from swarmnet.worker.network.kvstore.stores.consul import Consul
from swarmnet.worker.network.kvstore.stores.store import ABSENT


@asynccontextmanager
async def servers(status: int, said: str) -> AsyncIterator[tuple[Consul, Consul, list[str]]]:
    """A client of one that says that and of a good one, a client of the first, and what that was asked."""
    asked: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        asked.append(request.path)
        return web.Response(status=status, text=said)

    useless = web.Application()
    useless.router.add_route("*", "/{any:.*}", answer)
    async with TestServer(useless) as bad, TestServer(application()) as good:
        places = [f"{each.host}:{each.port}" for each in (bad, good)]
        both, alone = (
            Consul(parse(f"consul://{','.join(places)}", ())),
            Consul(parse(f"consul://{places[0]}", ())),
        )
        try:
            yield both, alone, asked
        finally:
            await both.close()
            await alone.close()


@pytest.mark.parametrize(
    ("status", "said"), [(500, "No known Consul servers"), (503, "later"), (429, "busy")]
)
async def test_a_server_that_is_of_no_use_is_left_for_the_next(status: int, said: str) -> None:
    async with servers(status, said) as (store, alone, asked):
        assert await store.get("a") is None
        assert await store.put("a", b"1", expect=ABSENT) is not None
        assert len(asked) == 1

        with pytest.raises(Unavailable, match=f"{status} {said}"):
            await alone.get("a")


async def test_of_a_change_that_it_was_sent_the_outcome_is_unknown() -> None:
    async with servers(500, "leadership lost while committing log") as (store, _, asked):
        with pytest.raises(OutcomeUnknown, match="500 leadership lost"):
            await store.put("a", b"1", expect=ABSENT)

        assert asked == ["/v1/txn"]
        assert await store.put("a", b"1", expect=ABSENT) is not None


async def test_a_root_without_key_usage_is_taken_by_every_python(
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
