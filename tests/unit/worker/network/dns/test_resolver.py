"""The embedded DNS resolver on loopback sockets: answers, forwarding and restarts."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, closing
from ipaddress import ip_address
from pathlib import Path

import dns.message
import dns.rcode
import pytest
from tests.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.dns_names import View, Zone
from swarmnet.host.system.resolv_conf import task_resolv_conf
from swarmnet.worker.assignment import split_assignment
from swarmnet.worker.network.dns import resolver
from swarmnet.worker.network.dns.naming import build_view
from swarmnet.worker.network.dns.resolver import Resolvers, Sockets
from swarmnet.worker.network.dns.saved_views import load, save
from swarmnet.worker.network.dns.upstream import UpstreamResolvers, framed, read_framed

TASK = "t" * 25
WEB, OTHER = ip_address("10.0.1.2"), ip_address("10.0.1.3")


def view(address: object = WEB) -> View:
    return View("web.1", (), (Zone("net", ("10.0.1.0/24",), {"web": (address,)}, {WEB: "web.net"}),))  # type: ignore[dict-item]


def listen_anywhere() -> Sockets:
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    tcp = socket.create_server(("127.0.0.1", 0))
    udp.bind(tcp.getsockname())
    return udp, tcp


class Host:
    """A host with one task, whose resolver listens at `port`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = 0
        self.resolvers = self.process()

    def process(self) -> Resolvers:
        return Resolvers(
            self._inside, UpstreamResolvers(self.folder / "resolv.conf"), self.folder / "names.json"
        )

    async def _inside(self, task_id: str, work: Callable[[], Sockets]) -> Sockets:
        if task_id != TASK:
            raise FileNotFoundError(task_id)
        assert work is resolver.listen
        sockets = listen_anywhere()
        self.port = sockets[0].getsockname()[1]
        return sockets

    async def ask(self, name: str) -> dns.message.Message:
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
            client.connect(("127.0.0.1", self.port))
            client.send(dns.message.make_query(name, "A").to_wire())
            async with asyncio.timeout(TIMEOUT_S):
                return dns.message.from_wire(await loop.sock_recv(client, 4096))

    async def address(self, name: str) -> str:
        (answer,) = (await self.ask(name)).answer
        return str(answer[0].to_text())


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    (tmp_path / "resolv.conf").write_text("nameserver 127.77.0.1\n")
    host = Host(tmp_path)
    yield host
    await host.resolvers.close()


async def test_answers_follow_view_changes(host: Host) -> None:
    await host.resolvers.serve({TASK: view(), "gone": view()})
    assert [await host.address("web") for _ in range(2)] == ["10.0.1.2"] * 2
    await host.resolvers.serve({TASK: view(OTHER)})
    assert await host.address("web") == "10.0.1.3"


async def test_restarted_resolver_serves_the_saved_views(host: Host) -> None:
    await host.resolvers.serve({TASK: view()})
    await host.resolvers.close()
    host.resolvers = host.process()
    await host.resolvers.resume()
    assert await host.address("web") == "10.0.1.2"
    (host.folder / "names.json").write_text('{"zones": 1}')
    await host.process().resume()


async def test_slow_disk_does_not_block_serving(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """The saved views are the last ones served, even if there are none."""
    disk = threading.Event()

    def slow(path: Path, views: Mapping[str, View]) -> None:
        assert disk.wait(TIMEOUT_S)
        save(path, views)

    await host.resolvers.serve({TASK: view()})
    await host.resolvers.close()
    monkeypatch.setattr(resolver, "save", slow)
    host.resolvers = host.process()
    await host.resolvers.resume()
    try:
        async with asyncio.timeout(TIMEOUT_S / 2):
            await host.resolvers.serve({TASK: view(OTHER)})
            assert await host.address("web") == "10.0.1.3"
            await host.resolvers.serve({})
    finally:
        disk.set()
    await host.resolvers.close()
    assert load(host.folder / "names.json") == {}


async def test_extra_hosts_are_resolved(host: Host) -> None:
    spec = types.ServiceSpec(dns=types.DnsConfig(hosts=["DB.example:192.0.2.1"]))
    task = dispatcher.AssignedTask(task=types.Task(meta=types.Meta(id=TASK), spec=spec))
    _, tasks = split_assignment(dispatcher.Assignment(tasks=[task]))
    await host.resolvers.serve({TASK: build_view(tasks.tasks[TASK].sandbox, {}, {})})
    assert await host.address("db.example") == "192.0.2.1"


async def test_unknown_names_are_forwarded_upstream(host: Host) -> None:
    """A silent server is skipped, and the client gets SERVFAIL if none answers."""
    await host.resolvers.serve({TASK: view()})
    assert (await host.ask("example.org")).rcode() == dns.rcode.SERVFAIL
    (host.folder / "resolv.conf").write_text("nameserver 127.77.0.1\nnameserver 127.77.0.2\n")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as outside:
        outside.bind(("127.77.0.2", 53))
        answering = asyncio.create_task(_answer_once(outside))
        response = await host.ask("Example.org")
        await answering
    assert response.rcode() == dns.rcode.NXDOMAIN


async def _answer_once(server: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    raw, client = await loop.sock_recvfrom(server, 4096)
    response = dns.message.make_response(dns.message.from_wire(raw))
    response.id ^= 1
    await loop.sock_sendto(server, response.to_wire(), client)  # wrong id: must be ignored
    response.id ^= 1
    response.set_rcode(dns.rcode.NXDOMAIN)
    await loop.sock_sendto(server, response.to_wire(), client)


@pytest.mark.parametrize(
    "refusal", [dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED, dns.rcode.NOERROR]
)
async def test_refusing_upstream_server_is_skipped(host: Host, refusal: dns.rcode.Rcode) -> None:
    """Over UDP and TCP. The refusal is returned if no server does better. NOERROR here is a referral."""
    first, second = "127.77.0.1", "127.77.0.2"
    outside = UpstreamResolvers(host.folder / "resolv.conf")
    query = dns.message.make_query("example.org", "A")
    async with _server(first, refusal) as asked, _server(second, dns.rcode.NXDOMAIN):
        for tcp in (False, True):
            answer = await outside.ask(query.to_wire(), [first, second], tcp=tcp)
            assert dns.message.from_wire(answer).rcode() == dns.rcode.NXDOMAIN
            answer = await outside.ask(query.to_wire(), [first, "127.77.0.3"], tcp=tcp)
            assert dns.message.from_wire(answer).rcode() == refusal
        assert len(asked) == 4


@asynccontextmanager
async def _server(address: str, rcode: dns.rcode.Rcode) -> AsyncIterator[list[bytes]]:
    """Run a DNS server that answers every query with `rcode`, and yield the list of its queries."""
    asked: list[bytes] = []

    def answer(raw: bytes) -> bytes:
        asked.append(raw)
        response = dns.message.make_response(dns.message.from_wire(raw))
        response.set_rcode(rcode)
        return response.to_wire()

    class Datagrams(asyncio.DatagramProtocol):
        def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]
            self.transport = transport

        def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
            self.transport.sendto(answer(data), addr)

    async def connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(framed(answer(await read_framed(reader))))
        writer.close()

    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        Datagrams, local_addr=(address, 53)
    )
    with closing(transport):
        async with await asyncio.start_server(connection, address, 53):
            yield asked


async def test_tcp_queries_share_a_connection(host: Host) -> None:
    await host.resolvers.serve({TASK: view()})
    reader, writer = await asyncio.open_connection("127.0.0.1", host.port)
    for _ in range(2):
        writer.write(framed(dns.message.make_query("web", "A").to_wire()))
        assert dns.message.from_wire(await read_framed(reader)).answer
    writer.close()


async def test_query_flood_is_answered_completely(host: Host) -> None:
    """The rate limit delays queries but drops none."""
    await host.resolvers.serve({TASK: view()})
    answers = await asyncio.gather(*(host.address("web") for _ in range(50)))
    assert set(answers) == {"10.0.1.2"}


def test_task_resolv_conf_keeps_the_host_search_list() -> None:
    hosts = (
        "# made by hand\nnameserver 192.0.2.1\nsearch example.org\noptions edns0\n\nnameserver 192.0.2.2\n"
    )
    assert task_resolv_conf(hosts) == (
        "nameserver 127.0.0.11\nsearch example.org\noptions edns0\noptions ndots:0\n"
    )
    assert task_resolv_conf("options ndots:5") == "nameserver 127.0.0.11\noptions ndots:5\n"
