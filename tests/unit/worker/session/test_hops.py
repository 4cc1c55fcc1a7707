"""The possible results of a hop check, for DNS lookups and TCP connections."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

import dns.message
import dns.rrset
import pytest

from swarmnet.api.v1 import health_pb2 as health
from swarmnet.worker.session import hops

T = TypeVar("T")


class Sandboxes:
    async def run_in_sandbox(self, task_id: str, work: Callable[[], T]) -> T:
        if task_id == "gone":
            raise FileNotFoundError(2, "No such file or directory")
        return work()


class Resolver(asyncio.DatagramProtocol):
    """A DNS server that resolves only `web`."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        answer = dns.message.make_response(dns.message.from_wire(data))
        asked = answer.question[0]
        if str(asked.name) == "web." and asked.rdtype == dns.rdatatype.A:
            answer.answer.append(dns.rrset.from_text(asked.name, 0, "IN", "A", "10.0.0.2"))
        self.transport.sendto(answer.to_wire(), addr)


@pytest.fixture
async def resolver(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Resolver, ("127.0.0.1", 0))
    monkeypatch.setattr(hops, "_RESOLVER", transport.get_extra_info("sockname"))
    yield
    transport.close()


async def tried(**fields: object) -> tuple[str, bool]:
    hop = health.Hop(task_id="t1")
    hop.MergeFrom(health.Hop(**fields))  # type: ignore[arg-type]
    (answer,) = (await hops.try_hops(Sandboxes(), health.HopsQuestion(hops=[hop]))).hops
    return answer.error, answer.refused


@pytest.mark.parametrize(
    ("name", "right", "error"),
    [
        ("web", ["10.0.0.2"], ""),
        ("web", [], ""),
        ("web", ["10.0.0.9"], "leads to 10.0.0.2"),
        ("other", ["10.0.0.2"], "there is no such name"),
    ],
)
@pytest.mark.usefixtures("resolver")
async def test_dns_lookup_results(name: str, right: list[str], error: str) -> None:
    assert await tried(kind=health.HOP_KIND_NAME, to=name, addresses=right) == (error, False)


async def test_connection_results() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        there = {"kind": health.HOP_KIND_TASK, "addresses": ["127.0.0.1"], "port": server.getsockname()[1]}
        assert await tried(**there) == ("", False)
        assert await tried(**there, task_id="gone") == ("No such file or directory", False)
    assert await tried(**there) == ("refused", True)
