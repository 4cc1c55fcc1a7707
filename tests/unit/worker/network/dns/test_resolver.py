"""The embedded DNS resolver on loopback sockets: answers, forwarding and restarts."""

import asyncio
import os
import queue
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest
from tests.support.permissive import ignore
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.network.dns.samples import put_service, web_zone

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.dns.names import View
from swarmnet.host.system.resolv_conf import task_resolv_conf
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network.dns import forwarder, resolver, server, upstream
from swarmnet.worker.network.dns.early_answers import Sockets
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.naming import Views
from swarmnet.worker.network.dns.poller import Poller
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.dns.saved_views import SavedViews, load
from swarmnet.worker.network.dns.udp_pool import UdpPool, UdpSocket

pytestmark = pytest.mark.root

TASK = "t" * 25
FIRST, SECOND = (str(IPv4Address("127.64.0.0") + 2 * os.getpid() + each) for each in (0, 1))
"""Upstream servers must use port 53, so each test run on the machine has its own addresses."""
Received = tuple[dns.message.Message, Any]


def view(tasks: int = 0) -> View:
    return View("me", (), (web_zone(tasks),))


class Peer:
    """A blocking UDP socket, as a client or an upstream server. The resolver needs no event loop."""

    def __init__(self, address: str, port: int) -> None:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.settimeout(TIMEOUT_S)
        self.socket.bind((address, port))

    def receive(self, name: str = "") -> Received:
        """Return the next message, or the next one about `name`, and its sender."""
        while True:
            raw, sender = self.socket.recvfrom(4096)
            message = dns.message.from_wire(raw)
            if not name or str(message.question[0].name) == f"{name}.":
                return message, sender

    def reply(self, to: Received, outcome: str | dns.rcode.Rcode) -> None:
        self.socket.sendto(respond(to[0], outcome).to_wire(), to[1])


def respond(query: dns.message.Message, outcome: str | dns.rcode.Rcode) -> dns.message.Message:
    """Return a response with an address behind an alias, or with an error code."""
    response = dns.message.make_response(query)
    if isinstance(outcome, str):
        response.answer.append(dns.rrset.from_text(query.question[0].name, 5, "IN", "CNAME", "real.test."))
        response.answer.append(dns.rrset.from_text("real.test.", 5, "IN", "A", outcome))
    else:
        response.set_rcode(outcome)
    return response


def outcome_of(response: dns.message.Message) -> str | dns.rcode.Rcode:
    assert isinstance(response, dns.message.QueryMessage)
    records = response.resolve_chaining().answer
    return str(records[0]) if records else response.rcode()


class Host:
    """A host whose tasks' resolvers listen on loopback ports, and two upstream servers."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.addresses: dict[str, tuple[str, int]] = {}
        self.client, self.first, self.second = Peer("127.0.0.1", 0), Peer(FIRST, 53), Peer(SECOND, 53)
        self.resolvers = self.process()

    def process(self) -> Resolvers:
        files = HostFiles(self.folder / "resolv.conf", self.folder / "hosts")
        return Resolvers(self._inside, files, self.folder / "names.json", admit=ignore, capture=ignore)

    async def restart(self) -> None:
        await self.resolvers.close()
        self.resolvers = self.process()
        await self.resolvers.resume()

    async def _inside(self, task_id: str, work: Callable[[], Sockets]) -> Sockets:
        if task_id == "gone":
            raise FileNotFoundError(task_id)
        assert work is resolver.listen
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        tcp = socket.create_server(("127.77.0.9", 0))
        tcp.setblocking(False)
        udp.bind(tcp.getsockname())
        self.addresses[task_id] = tcp.getsockname()
        return udp, tcp

    def send(self, name: str, task: str = TASK, kind: str = "A", **options: Any) -> None:
        self.client.socket.sendto(
            dns.message.make_query(name, kind, **options).to_wire(), self.addresses[task]
        )

    def outcome(self) -> str | dns.rcode.Rcode:
        return outcome_of(self.client.receive()[0])

    def ask(self, name: str) -> str | dns.rcode.Rcode:
        self.send(name)
        return self.outcome()

    def connect(self) -> socket.socket:
        return socket.create_connection(self.addresses[TASK], TIMEOUT_S)


class StallFreeClock:
    """A monotonic clock that advances by at most a tenth of a second between two readings."""

    def __init__(self) -> None:
        self._now = self._read_at = time.monotonic()

    def __call__(self) -> float:
        before, self._read_at = self._read_at, time.monotonic()
        self._now += min(self._read_at - before, 0.1)
        return self._now


@pytest.fixture
async def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(upstream, "monotonic", StallFreeClock())
    (tmp_path / "resolv.conf").write_text(
        f"nameserver {FIRST}\r\nnameserver bad\nnameserver {SECOND} # new\n"
    )
    host = Host(tmp_path)
    await host.resolvers.serve({TASK: view(), "gone": view()})
    yield host
    await host.resolvers.close()
    for each in (host.client, host.first, host.second):
        each.socket.close()


async def test_answers_follow_changes_of_a_zone_and_survive_a_restart(host: Host) -> None:
    views = {TASK: view(1)}
    await host.resolvers.serve(views)
    assert [host.ask("web"), host.ask("web")] == ["10.0.1.2"] * 2
    put_service(views[TASK].zones[0], "web", "10.0.1.9", 2)
    await host.resolvers.serve(views)
    assert host.ask("web") == "10.0.1.9"
    await host.restart()
    assert [host.ask("web"), host.ask("web-2")] == ["10.0.1.9", "10.0.1.4"]


async def test_cached_answers_rotate_and_match_each_query(host: Host) -> None:
    await host.resolvers.serve({TASK: view(40)})
    assert len({host.ask("tasks.web") for _ in range(40)}) == 40
    for name in ("wEb", "web", "WEB", "web"):
        host.send(name)
        assert str(host.client.receive()[0].question[0].name) == f"{name}."
    for payload, count in ((1232, 40), (512, 29), (1232, 40)):
        host.send("tasks.web", payload=payload)
        assert len(host.client.receive()[0].answer[0]) == count


def test_saving_a_change_writes_only_that_service(tmp_path: Path) -> None:
    views, path = {TASK: replace(view(), hosts={"db": (ip_address("192.0.2.1"),)})}, tmp_path / "names.json"
    saved, zone = SavedViews(path), views[TASK].zones[0]
    for number in range(50):
        put_service(zone, f"s{number}")
    saved.save(views | {"ended": views[TASK]})
    before = path.read_bytes()
    put_service(zone, "s7", "10.0.1.7")
    zone.update("xxxxxxxs8", None, (), ())
    saved.save(views)
    assert len(path.read_bytes().removeprefix(before)) < 300
    (loaded,) = load(path).values()
    assert (loaded.find("s7"), loaded.find("s8")) == ((ip_address("10.0.1.7"),), None)
    assert replace(loaded, zones=(zone,)) == views[TASK]
    path.write_bytes(path.read_bytes()[:-9])
    assert load(path)[TASK].find("s7") == (), "a change that was cut short is ignored"


def test_views_in_an_unknown_format_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "names.json"
    path.write_text('{"zones": 1}')
    assert load(path) == {}


async def test_slow_disk_does_not_block_serving(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """The saved views are the last ones served, even if there are none."""
    disk, save = threading.Event(), SavedViews.save

    def slow(saved: SavedViews, views: Mapping[str, View]) -> None:
        assert disk.wait(TIMEOUT_S)
        save(saved, views)

    await host.restart()
    monkeypatch.setattr(SavedViews, "save", slow)
    try:
        async with asyncio.timeout(TIMEOUT_S / 2):
            await host.resolvers.serve({TASK: view(1)})
            assert host.ask("web-1") == "10.0.1.3"
            await host.resolvers.serve({})
    finally:
        disk.set()
    await host.resolvers.close()
    assert load(host.folder / "names.json") == {}


async def test_task_without_a_network_resolves_itself_and_its_extra_hosts(host: Host) -> None:
    spec = types.ServiceSpec(hostname="me", dns=types.DnsConfig(hosts=["DB.example:192.0.2.1"]))
    task = types.Task(meta=types.Meta(id=TASK), slot=1, spec=spec)
    assigned = dispatcher.AssignedTask(task=task, service_name="App")
    _, tasks = split_assignment(dispatcher.Assignment(tasks=[assigned]))
    await host.resolvers.serve(Views().of([tasks.tasks[TASK].sandbox], {}, {}, {}))
    assert list(map(host.ask, ("db.example", "me", "app.1"))) == ["192.0.2.1", "127.0.1.1", "127.0.1.1"]


async def test_hosts_file_of_the_node_comes_after_swarm_names(host: Host) -> None:
    (host.folder / "hosts").write_text("192.0.2.8 web NAS\n")
    assert [host.ask("web"), host.ask("nas")] == ["10.0.1.2", "192.0.2.8"]
    await host.resolvers.serve({TASK: replace(view(), forwards=False)})
    assert host.ask("nas") == dns.rcode.NXDOMAIN


async def test_response_with_another_id_or_question_is_ignored(host: Host) -> None:
    host.send("a.test")
    query, sender = host.first.receive()
    host.first.reply((dns.message.make_query("a.test", "A", id=query.id ^ 1), sender), "192.0.2.66")
    host.first.reply((dns.message.make_query("b.test", "A", id=query.id), sender), "192.0.2.66")
    host.first.reply((query, sender), "192.0.2.1")
    assert host.outcome() == "192.0.2.1"


async def test_each_forwarded_query_has_its_own_source_port(host: Host) -> None:
    ports = set()
    for number in range(20):
        host.send(f"n{number}.test")
        host.first.reply(received := host.first.receive(f"n{number}.test"), "192.0.2.1")
        assert host.outcome() == "192.0.2.1"
        ports.add(received[1][1])
    assert len(ports) > 15, "random ports may repeat, but rarely"


async def test_reused_socket_does_not_deliver_an_earlier_querys_datagram(host: Host) -> None:
    poller, received = Poller(), queue.SimpleQueue()
    pool = UdpPool(poller)

    def exchange(response: bytes) -> UdpSocket:
        sock = pool.connect(socket.AF_INET, (FIRST, 53), received.put)
        sock.send(b"query")
        host.first.socket.sendto(response, host.first.socket.recvfrom(100)[1])
        return sock

    def abandon_and_ask_again() -> None:
        exchange(b"unread").close()
        sockets.append(exchange(b"wanted"))

    sockets: list[UdpSocket] = []
    poller.submit(abandon_and_ask_again)
    try:
        assert received.get(timeout=TIMEOUT_S) == b"wanted"
    finally:
        poller.submit(sockets[0].close)
        poller.submit(pool.close)
        poller.stop()


@pytest.mark.parametrize(
    "refusal", [dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED, dns.rcode.NOERROR]
)
async def test_refusing_upstream_server_is_skipped(host: Host, refusal: dns.rcode.Rcode) -> None:
    """The refusal is returned if no server does better. NOERROR here is a referral."""
    host.send("a.test")
    host.first.reply(host.first.receive(), refusal)
    host.second.reply(host.second.receive(), dns.rcode.NXDOMAIN)
    assert host.outcome() == dns.rcode.NXDOMAIN
    host.second.socket.close()
    host.send("b.test")
    host.first.reply(host.first.receive("b.test"), refusal)
    assert host.outcome() == refusal
    host.first.socket.close()
    assert host.ask("c.test") == dns.rcode.SERVFAIL
    assert host.resolvers.limit_hits["upstream"] == 1


async def test_lost_query_is_repeated_and_a_later_denial_waits(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upstream, "RETRY_S", 0.01)
    host.send("private.test")
    host.second.reply(host.second.receive(), dns.rcode.NXDOMAIN)
    *_lost, repeated = (host.first.receive() for _ in range(3))
    host.first.reply(repeated, "192.0.2.1")
    assert host.outcome() == "192.0.2.1"


async def test_silent_server_is_not_waited_for_until_it_answers(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, retry_s in (("a.test", 0.01), ("b.test", 10 * TIMEOUT_S)):
        monkeypatch.setattr(upstream, "RETRY_S", retry_s)
        monkeypatch.setattr(upstream, "SILENT_S", 4 * retry_s)
        host.send(name)
        host.second.reply(host.second.receive(name), dns.rcode.NXDOMAIN)
        assert host.outcome() == dns.rcode.NXDOMAIN
    host.send("c.test")
    host.first.reply(host.first.receive("c.test"), "192.0.2.1")
    assert host.outcome() == "192.0.2.1"


async def test_single_label_is_tried_in_the_search_domains(host: Host) -> None:
    await host.resolvers.serve({TASK: replace(view(), search=("a.test", ".", "b.test."))})
    assert host.ask("web") == "10.0.1.2"
    host.send("db")
    host.first.reply(host.first.receive("db.a.test"), dns.rcode.NXDOMAIN)
    host.first.reply(host.first.receive("db.b.test"), "192.0.2.5")
    assert outcome_of(host.client.receive("db")[0]) == "192.0.2.5"


async def test_search_passes_a_domain_only_if_it_has_no_address_of_either_family(host: Host) -> None:
    await host.resolvers.serve({TASK: replace(view(), search=("a.test", "b.test", "c.test"))})
    host.send("db", kind="AAAA")
    empty = dns.rcode.NOERROR
    steps = (("a", "AAAA", empty), ("a", "A", empty), ("b", "AAAA", empty), ("b", "A", "192.0.2.5"))
    for domain, kind, outcome in steps:
        while (asked := host.first.receive(f"db.{domain}.test"))[0].question[0].rdtype.name != kind:
            pass  # a repeated query
        response = respond(asked[0], outcome)
        response.flags |= dns.flags.RA
        host.first.socket.sendto(response.to_wire(), asked[1])
    # With NXDOMAIN, musl would drop the IPv4 address too. With a CNAME, glibc would not search on.
    response = host.client.receive("db")[0]
    assert (response.rcode(), response.answer) == (empty, [])


async def test_searched_name_has_the_canonical_name_of_its_addresses(host: Host) -> None:
    await host.resolvers.serve({TASK: replace(view(), search=("a.test",))})
    host.send("db")
    host.first.reply(host.first.receive("db.a.test"), "192.0.2.5")
    assert str(host.client.receive("db")[0].canonical_name()) == "real.test."


async def test_queries_over_the_limit_wait_and_are_counted(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarder, "MAX_PENDING", 20)
    monkeypatch.setattr(forwarder, "MAX_QUEUED", 5)
    for number in range(26):
        host.send(f"n{number}.test")
    assert host.outcome() == dns.rcode.SERVFAIL
    assert (host.resolvers.limit_hits["pending"], host.resolvers.limit_hits["queue"]) == (5, 1)
    for number in range(25):
        host.first.reply(host.first.receive(f"n{number}.test"), "192.0.2.1")
        assert host.outcome() == "192.0.2.1"


async def test_tcp_queries_share_a_connection_and_do_not_wait_for_each_other(host: Host) -> None:
    await host.resolvers.serve({TASK: view(200)})
    with socket.create_server((SECOND, 53)) as listener, host.connect() as client:
        listener.settimeout(TIMEOUT_S)
        for name in ("a.test", "tasks.web"):
            dns.query.send_tcp(client, dns.message.make_query(name, "A"))
        client.shutdown(socket.SHUT_WR)
        assert len(dns.query.receive_tcp(client)[0].answer[0]) == 200
        with listener.accept()[0] as outside:
            dns.query.send_tcp(outside, respond(dns.query.receive_tcp(outside)[0], "192.0.2.1"))
        assert outcome_of(dns.query.receive_tcp(client)[0]) == "192.0.2.1"
        assert client.recv(1) == b""


async def test_connection_over_the_limit_waits(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 1)
    with host.connect() as first, host.connect() as second:
        for each in (second, first):
            dns.query.send_tcp(each, dns.message.make_query("web", "A"))
        for each in (first, second):
            assert outcome_of(dns.query.receive_tcp(each)[0]) == "10.0.1.2"
            each.close()
    assert host.resolvers.limit_hits["connections"]


async def test_flood_is_delayed_but_another_task_is_not(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_BUDGET", 10)
    await host.resolvers.serve({TASK: view(), "other": view(1)})
    await host.restart()
    flood = dns.message.make_query("web", "A").to_wire()
    for _ in range(200):
        host.client.socket.sendto(flood, host.addresses[TASK])
    host.send("web-1", "other")
    outcomes = [host.outcome() for _ in range(201)]
    assert (outcomes.count("10.0.1.2"), outcomes[-1]) == (200, "10.0.1.2")
    assert host.resolvers.limit_hits["rate"]


def test_task_resolv_conf_keeps_the_host_search_list() -> None:
    hosts = (
        "# made by hand\nnameserver 192.0.2.1\nsearch example.org\noptions edns0\n\nnameserver 192.0.2.2\n"
    )
    assert task_resolv_conf(hosts) == (
        "nameserver 127.0.0.11\nsearch example.org\noptions edns0\noptions ndots:0\n"
    )
    assert task_resolv_conf("options ndots:5") == "nameserver 127.0.0.11\noptions ndots:5\n"
