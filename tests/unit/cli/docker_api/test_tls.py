"""Tests of the Engine API over TCP: client certificates, revocation and half-close."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeAlias, cast

import pytest
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.docker_gateway import DirectClient
from tests.unit.manager.control.test_clients import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.docker_api.clients import CACHE_TTL_S, MAX_STALE_S, Clients, Peer
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway
from swarmnet.cli.docker_api.listeners import (
    ReloadingContext,
    Tls,
    address_of,
    listening_at,
    parse_listen_address,
)
from swarmnet.cli.docker_api.server import serving
from swarmnet.client.client import Client
from swarmnet.core.errors import InvalidArgument, Unauthenticated, Unavailable
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.node.identity import new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.identity import CallerRole

CLUSTER = "cluster"
Connection: TypeAlias = "tuple[asyncio.StreamReader, asyncio.StreamWriter]"
ALICE = Peer("alice", b"certificate")
PING = b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n"


def upgraded_swarm() -> Swarm:
    """Return a swarm that accepts the clients of `issued`, which it does not list yet."""
    made = Swarm()
    until = stamp(made.now + 3600)
    local.edit(
        made.store.state, types.Cluster, "cluster", lambda c: c.unlisted_clients_before.CopyFrom(until)
    )
    return made


def issued(root: Authority, role: CallerRole, folder: Path) -> Tls:
    key, now = new_key(), datetime.now(UTC)
    files = Tls(*(str(folder / f"{role.name}-{each}") for each in ("ca", "cert", "key")))
    certificate = root.issue(signing_request(key), Subject("n" * 25, role, CLUSTER), now)
    for file, data in zip(files, (root.root_pem, certificate, private_pem(key).reveal()), strict=True):
        Path(file).write_bytes(data)
    return files


async def ask(port: int, root: str, own: Tls | None, request: bytes) -> Connection:
    context = ssl.create_default_context(cafile=root)
    context.check_hostname = False
    if own is not None:
        context.load_cert_chain(own.certificate, own.key)
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(request)
    return reader, writer


async def ping(port: int, root: str, own: Tls | None, request: bytes = PING) -> bytes:
    try:
        reader, writer = await ask(port, root, own, request)
        answer = await reader.read()
        writer.close()
    except OSError:
        return b""
    return answer


async def test_tcp_requires_a_client_certificate(tmp_path: Path) -> None:
    fixture = upgraded_swarm()
    root = fixture.root
    server = issued(root, CallerRole.MANAGER, tmp_path)
    gateway = Gateway(cast("Client", DirectClient(fixture.api)), Engine(""), read_only=False)
    port = free_port()
    with listening_at(Endpoint(host="127.0.0.1", port=port)) as listening:
        async with serving(gateway, listening, server.context):
            operator = await ping(port, server.root, issued(root, CallerRole.CLIENT, tmp_path))
            worker = await ping(port, server.root, issued(root, CallerRole.WORKER, tmp_path))
            anonymous = await ping(port, server.root, None)

    assert operator.endswith(b"\r\n\r\nOK")
    assert (worker, anonymous) == (b"", b"")


def test_tcp_connections_have_keepalive() -> None:
    with (
        listening_at(Endpoint(host="127.0.0.1", port=free_port())) as listening,
        socket.create_connection(listening.getsockname()),
    ):
        listening.setblocking(True)
        connection, _ = listening.accept()
        with connection:
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1


async def test_removed_client_is_refused(tmp_path: Path) -> None:
    fixture = upgraded_swarm()
    root = fixture.root
    server, own = issued(root, CallerRole.MANAGER, tmp_path), issued(root, CallerRole.CLIENT, tmp_path)
    swarm = DirectClient(fixture.api)
    port = free_port()
    with listening_at(Endpoint(host="127.0.0.1", port=port)) as listening:
        await swarm.RemoveClient(control.GetRequest(ref="n" * 25))
        async with serving(
            Gateway(cast("Client", swarm), Engine(""), read_only=False), listening, server.context
        ):
            for request in (PING, b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n"):
                answer = await ping(port, server.root, own, request)
                assert answer.startswith(b"HTTP/1.1 401 ")
                assert b"no longer part of this swarm" in answer


async def test_a_replaced_root_is_refused_and_the_new_one_needs_no_restart(tmp_path: Path) -> None:
    fixture, new, port = upgraded_swarm(), Authority.create(CLUSTER, datetime.now(UTC)), free_port()
    server, old_client = (
        issued(fixture.root, role, tmp_path) for role in (CallerRole.MANAGER, CallerRole.CLIENT)
    )
    (tmp_path / "new").mkdir()
    gateway = Gateway(cast("Client", DirectClient(fixture.api)), Engine(""), read_only=False)
    with listening_at(Endpoint(host="127.0.0.1", port=port)) as listening:
        async with serving(gateway, listening, ReloadingContext(server)), asyncio.timeout(TIMEOUT_S):
            reader, writer = await ask(
                port, old_client.root, old_client, b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n"
            )
            assert b" 200 OK" in await reader.readuntil(b"\r\n\r\n")
            replaced = types.Cluster(root_certificate_pem=new.root_pem.decode(), root_digest=new.digest)
            await fixture.store.transact(lambda t: t.put(_merged(t.edit(t.cluster()), replaced)))
            assert b"replaced root CA" in await reader.read()
            writer.close()
            assert (await ping(port, old_client.root, old_client)).startswith(b"HTTP/1.1 401 ")
            await asyncio.to_thread(Path(server.root).write_bytes, new.root_pem)
            new_client = issued(new, CallerRole.CLIENT, tmp_path / "new")
            assert (await ping(port, old_client.root, new_client)).endswith(b"OK")


def _merged(cluster: types.Cluster, changes: types.Cluster) -> types.Cluster:
    cluster.MergeFrom(changes)
    return cluster


def send_and_half_close(port: int, root: str, own: Tls, data: bytes) -> bytes:
    """Send data and a TLS half-close, then read the response, as Go clients do."""
    context = ssl.create_default_context(cafile=root)
    context.check_hostname = False
    context.load_cert_chain(own.certificate, own.key)
    received, to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls, answer = context.wrap_bio(received, to_send), b""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:

        def done(step: Callable[[], bytes | None]) -> bytes:
            while True:
                try:
                    return step() or b""
                except ssl.SSLZeroReturnError:
                    return b""
                except ssl.SSLWantReadError:
                    connection.sendall(to_send.read())
                    received.write(connection.recv(1 << 16))

        done(tls.do_handshake)
        tls.write(data)
        with suppress(ssl.SSLWantReadError):
            tls.unwrap()
        connection.sendall(to_send.read())
        while piece := done(lambda: tls.read(1 << 16)):
            answer += piece
    return answer


async def test_response_is_delivered_after_a_tls_half_close(tmp_path: Path) -> None:
    fixture = upgraded_swarm()
    root = fixture.root
    server, own = issued(root, CallerRole.MANAGER, tmp_path), issued(root, CallerRole.CLIENT, tmp_path)
    port, large = free_port(), bytes(range(256)) * 10_000

    async def engine(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        data = await reader.read()  # until EOF
        writer.write(b"HTTP/1.1 101 UPGRADED\r\n\r\n" + data[::-1])
        writer.close()

    swarm = DirectClient(fixture.api)
    gateway = Gateway(cast("Client", swarm), Engine(str(tmp_path / "e.sock")), read_only=False)
    with listening_at(Endpoint(host="127.0.0.1", port=port)) as listening:
        async with (
            await asyncio.start_unix_server(engine, gateway.engine.path),
            serving(gateway, listening, server.context),
        ):
            request = b"POST /exec/1/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n" + large
            answer = await asyncio.to_thread(send_and_half_close, port, server.root, own, request)
    assert answer.partition(b"\r\n\r\n")[2] == large[::-1]


STREAMS = {
    "GET /events": "",
    "GET /services/web/logs?stdout=1&follow=1": "",
    "GET /containers/x/logs?follow=1": "Content-Type: text/plain\r\nTransfer-Encoding: chunked\r\n",
    "POST /exec/x/start": "Content-Type: application/vnd.docker.raw-stream\r\n",
    "POST /build": "Content-Type: application/json\r\n",
}
"""Streaming requests, each with the engine's response headers, or "" if swarmnet serves it."""


@pytest.mark.parametrize("what", STREAMS)
async def test_removing_a_client_ends_its_streams_with_a_reason(what: str, tmp_path: Path) -> None:
    fixture = upgraded_swarm()
    root = fixture.root
    server, own = issued(root, CallerRole.MANAGER, tmp_path), issued(root, CallerRole.CLIENT, tmp_path)
    swarm = DirectClient(fixture.api)
    port, ended = free_port(), asyncio.Event()

    async def engine(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 200 OK\r\n{STREAMS[what]}\r\n".encode())
        await reader.read()
        ended.set()
        writer.close()

    gateway = Gateway(cast("Client", swarm), Engine(str(tmp_path / "e.sock")), read_only=False)
    with listening_at(Endpoint(host="127.0.0.1", port=port)) as listening:
        async with (
            await asyncio.start_unix_server(engine, gateway.engine.path),
            serving(gateway, listening, server.context),
            asyncio.timeout(TIMEOUT_S),
        ):
            request = f"{what} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
            reader, writer = await ask(port, server.root, own, request)
            assert b" 200 OK" in await reader.readuntil(b"\r\n\r\n")
            await swarm.RemoveClient(control.GetRequest(ref="n" * 25))
            assert b"no longer part of this swarm" in await reader.read()
            if STREAMS[what]:
                await ended.wait()
            writer.close()


class Managers:
    """Fake managers, which check a client or do not respond."""

    def __init__(self) -> None:
        self.asked = 0
        self.removed = self.silent = False

    async def CheckClient(self, request: control.CheckClientRequest, timeout_s: float) -> None:
        self.asked += 1
        if self.silent:
            raise Unavailable("nobody is there")
        if self.removed:
            raise Unauthenticated("the client is no longer part of this swarm")


async def test_verdicts_are_cached_and_new_clients_need_a_manager() -> None:
    managers, now = Managers(), 1000.0
    clients = Clients(cast("Client", managers), lambda: now)
    for _ in range(10):
        await clients.check(ALICE)
    assert managers.asked == 1

    managers.silent = True
    now += MAX_STALE_S - 1
    await clients.check(ALICE)
    with pytest.raises(Unavailable, match="nobody is there"):
        await clients.check(Peer("bob", b"other"))
    now += CACHE_TTL_S
    with pytest.raises(Unavailable):
        await clients.check(ALICE)

    managers.silent, managers.removed = False, True
    with pytest.raises(Unauthenticated):
        await clients.check(ALICE)
    managers.silent = True
    now += 2 * MAX_STALE_S
    with pytest.raises(Unauthenticated):
        await clients.check(ALICE)


def test_parse_listen_addresses() -> None:
    assert address_of(parse_listen_address("tcp://[::1]")) == "tcp://[::1]:2376"
    assert parse_listen_address("unix:///run/x").path == "/run/x"
    for wrong in ("2376", "tcp://:2376", "tcp://x:0", "unix://x", "http://x:1"):
        with pytest.raises(InvalidArgument):
            parse_listen_address(wrong)
