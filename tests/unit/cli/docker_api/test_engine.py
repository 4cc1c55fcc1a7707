"""Tests of forwarding to the local Docker engine, using a fake engine."""

import asyncio
import json
import re
import select
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.control_api import HERE, FakeManagers, make_api, make_swarm
from tests.unit.docker_gateway import DirectClient

from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway
from swarmnet.cli.docker_api.listeners import unix_socket
from swarmnet.cli.docker_api.server import serving
from swarmnet.client.client import Client
from swarmnet.core.errors import DeadlineExceeded, NotAManager

VIA_LINE = re.compile(rb"Swarmnet-Via: \w+\r\n")
LOCAL = {"Name": "mine", "Id": "f" * 64, "Scope": "local", "Driver": "bridge", "Labels": {}}
MIRROR = LOCAL | {"Name": "front", "Driver": "swarmnet"}
"""The worker's mirror of a swarm network in the engine."""
ANSWERS = {
    "GET /_ping": (200, "OK"),
    "GET /networks": (200, [LOCAL, MIRROR, {"Name": "old", "Scope": "swarm"}]),
    "GET /networks/mine": (200, LOCAL),
    "GET /info": (200, {"Name": "host", "Containers": 7, "Swarm": {"LocalNodeState": "inactive"}}),
    "POST /containers/create": (201, {"Id": "c" * 64, "Warnings": []}),
    "POST /networks/prune": (200, {"NetworksDeleted": ["mine", "front"]}),
}


@dataclass
class FakeEngine:
    """A fake engine that responds from `ANSWERS`. After an upgrade it returns the input reversed, on EOF."""

    path: str
    asked: list[bytes] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if b"Upgrade: tcp" in head:
            writer.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
            data = await reader.read()  # until EOF
            writer.write(data[::-1])
            self.asked.append(head + data)
        else:
            length = next(
                (
                    int(x.split(b":")[1])
                    for x in head.split(b"\r\n")
                    if x.lower().startswith(b"content-length")
                ),
                0,
            )
            body = await reader.readexactly(length)
            self.asked.append(head + body)
            method, target, _ = head.decode("latin-1").split(" ", 2)
            status, answer = ANSWERS.get(
                f"{method} {target.partition('?')[0]}", (404, {"message": "no such thing"})
            )
            raw = json.dumps(answer).encode()
            lines = (
                f"HTTP/1.1 {status} X",
                "Api-Version: 1.41",
                "Content-Type: application/json",
                f"Content-Length: {len(raw)}",
            )
            writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + raw)
        writer.close()


@dataclass
class Setup:
    path: str
    engine: FakeEngine

    async def send_raw(self, raw: bytes, *, end: bool = False) -> bytes:
        """Send raw bytes, with a half-close if `end` is set, and return the whole response."""
        reader, writer = await asyncio.open_unix_connection(self.path)
        writer.write(raw)
        if end:
            writer.write_eof()
        async with asyncio.timeout(TIMEOUT_S):
            answer = await reader.read()
        writer.close()
        return answer

    async def ask(self, method: str, path: str, document: object = None) -> tuple[int, object]:
        body = json.dumps(document).encode() if document is not None else b""
        head = f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
        status_line, _, answer = (await self.send_raw(head.encode() + body)).partition(b"\r\n\r\n")
        return int(status_line.split()[1]), json.loads(answer or "null")


@asynccontextmanager
async def gateway(folder: Path, engine: str, name: str = "d.sock") -> AsyncIterator[str]:
    swarm = DirectClient(make_api(make_swarm(), FakeManagers({HERE: True, "node-m2": False})))
    path = str(folder / name)
    with unix_socket(path) as listening:
        async with serving(
            Gateway(cast("Client", swarm), Engine(engine), read_only=False), listening, tls=None
        ):
            yield path


async def test_client_disconnect_closes_the_engine_connection(tmp_path: Path) -> None:
    """An idle engine would never notice the disconnect by itself."""
    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nthe only line")
        await reader.read()
        ended.set()
        writer.close()

    path = str(tmp_path / "e.sock")
    async with await asyncio.start_unix_server(serve, path), gateway(tmp_path, path) as gateway_path:
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(gateway_path)
            client.sendall(b"GET /containers/c/logs?follow=1 HTTP/1.1\r\n\r\n")
            await asyncio.to_thread(select.select, [client], [], [], TIMEOUT_S)
        async with asyncio.timeout(TIMEOUT_S):  # closing with unread data resets the connection
            await ended.wait()


@pytest.fixture
async def setup(tmp_path: Path) -> AsyncIterator[Setup]:
    engine = FakeEngine(str(tmp_path / "e.sock"))
    server = await asyncio.start_unix_server(engine.serve, engine.path)
    async with server, gateway(tmp_path, engine.path) as path:
        yield Setup(path, engine)


async def test_engine_request_is_forwarded_unchanged(setup: Setup) -> None:
    head = b"POST /v1.41/build?t=x HTTP/1.1\r\nHost: docker\r\nX-Odd:  \xff \r\nContent-Length: 4"
    data = head + b"\r\n\r\n\x00\x01\r\n"
    answer = await setup.send_raw(data)
    assert answer.startswith(b"HTTP/1.1 404 X")
    assert [VIA_LINE.sub(b"", e).replace(b"Connection: close\r\n", b"") for e in setup.engine.asked] == [data]


async def test_upgraded_connection_is_bidirectional_with_half_close(setup: Setup) -> None:
    head = b"POST /exec/1/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n"
    data = bytes(range(256)) * 1000
    answer = await setup.send_raw(head + data, end=True)
    assert [VIA_LINE.sub(b"", each) for each in setup.engine.asked] == [head + data]
    assert answer.partition(b"\r\n\r\n")[2] == data[::-1]


async def test_ping_returns_the_common_api_version(setup: Setup) -> None:
    answer = await setup.send_raw(b"HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"\r\nApi-Version: 1.41\r\n" in answer


async def test_networks_and_info_merge_swarm_and_engine(setup: Setup) -> None:
    _, networks = await setup.ask("GET", "/networks")
    _, info = await setup.ask("GET", "/info")
    assert isinstance(networks, list)
    assert isinstance(info, dict)
    assert [each["Name"] for each in networks] == ["front", "plain", "mine"]
    assert await setup.ask("GET", "/networks/mine") == (200, LOCAL)
    assert (info["Containers"], info["Swarm"]["ControlAvailable"]) == (7, True)


async def test_prune_removes_unused_networks_and_omits_mirrors(setup: Setup) -> None:
    """`front` is in use by a service. The engine prunes its mirror, which must not be reported."""
    assert await setup.ask("POST", "/networks/prune") == (200, {"NetworksDeleted": ["plain", "mine"]})


async def test_prune_continues_after_an_error(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    await setup.ask("POST", "/networks/create", {"Name": "new", "Driver": "overlay"})
    remove = DirectClient.invoke

    async def invoke(self: DirectClient, rpc: Any, request: Any, timeout_s: float | None = None) -> Any:
        if rpc.name == "RemoveNetwork" and request.ref == "net-plain":
            raise DeadlineExceeded("no answer in time")
        return await remove(self, rpc, request, timeout_s)

    monkeypatch.setattr(DirectClient, "invoke", invoke)
    assert await setup.ask("POST", "/networks/prune") == (500, {"message": "no answer in time"})
    assert any(b"/networks/prune" in each for each in setup.engine.asked)
    _, left = await setup.ask("GET", "/networks")
    assert [each["Name"] for each in cast("list[dict[str, str]]", left)] == ["front", "plain", "mine"]


async def test_prune_without_a_swarm_prunes_the_engine(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    """`docker system prune` must work on a host that is not in a swarm."""

    async def invoke(*_: object) -> None:
        raise NotAManager("in no swarm")

    monkeypatch.setattr(DirectClient, "invoke", invoke)
    assert await setup.ask("POST", "/networks/prune") == (200, {"NetworksDeleted": ["mine"]})


@pytest.mark.parametrize(
    "body",
    [
        {"Image": "nginx", "Cmd": ["a b"], "HostConfig": {"NetworkMode": "front"}},
        {"image": "nginx", "cmd": ["a b"], "networkingconfig": {"endpointsconfig": {"front": {}}}},
    ],
)
async def test_containers_are_refused_on_non_attachable_networks(
    setup: Setup, body: dict[str, object]
) -> None:
    status, answer = await setup.ask("POST", "/containers/create", body)
    assert (status, answer) == (
        403,
        {
            "message": "swarm-scoped network (front) is not compatible with `docker create` or `docker run`. "
            "This network can only be used by a docker service.\n"
            "docker service create --name NAME --network front nginx 'a b'"
        },
    )
    assert not any(b"/containers" in each for each in setup.engine.asked)


@pytest.mark.parametrize("network", ["default", "mine", "container:abc", "nobody-knows"])
async def test_other_containers_are_forwarded(setup: Setup, network: str) -> None:
    body = {"Image": "nginx", "HostConfig": {"NetworkMode": network}}
    assert (await setup.ask("POST", "/containers/create", body))[0] == 201
    assert setup.engine.asked[-1].endswith(b"\r\n\r\n" + json.dumps(body).encode())


async def test_requests_that_need_an_engine_fail_without_one(tmp_path: Path) -> None:
    async with gateway(tmp_path, "") as path:
        setup = Setup(path, FakeEngine(""))
        status, answer = await setup.ask("GET", "/v1.41/containers/json")
        assert (status, "this needs a Docker engine" in str(answer)) == (503, True)
        assert (await setup.ask("POST", "/containers/create", {"Image": "nginx"}))[0] == 503
        assert (await setup.ask("GET", "/networks/nothere")) == (
            404,
            {"message": "network nothere not found"},
        )
        assert (await setup.send_raw(b"nonsense\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        assert (await setup.send_raw(b"GET /" + b"x" * 70_000)).startswith(b"HTTP/1.1 400 ")


async def test_outside_a_swarm_the_engine_answers(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    async def invoke(*_: object) -> None:
        raise NotAManager("in no swarm")

    monkeypatch.setattr(DirectClient, "invoke", invoke)
    monkeypatch.setitem(ANSWERS, "GET /networks", (200, []))
    monkeypatch.setitem(ANSWERS, "GET /events", (200, {"Type": "container"}))
    assert await setup.ask("GET", "/networks") == (200, [])
    assert (await setup.ask("GET", "/networks/absent"))[0] == 404
    assert b"container" in await setup.send_raw(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n")


@pytest.mark.parametrize("gateways", [1, 2, 3])
async def test_gateway_refuses_its_own_requests(tmp_path: Path, gateways: int) -> None:
    link = tmp_path / "e.sock"
    async with AsyncExitStack() as stack:
        path = str(link)
        for number in range(gateways):
            path = await stack.enter_async_context(gateway(tmp_path, path, f"{number}.sock"))
        link.symlink_to(path)
        setup = Setup(path, FakeEngine(""))
        for request, expected in (
            (("GET", "/containers/json"), 508),
            (("POST", "/containers/create", {"Image": "nginx"}), 503),
        ):
            status, answer = await setup.ask(*request)
            assert status == expected
            assert re.search(r"its own request.*\.sock leads back.*--engine", str(answer))
        for target in ("/version", "/info", "/networks", "/services"):
            assert (await setup.ask("GET", target))[0] == 200
        assert (await setup.ask("POST", "/networks/prune"))[0] == 200

        link.unlink()
        await stack.enter_async_context(await asyncio.start_unix_server(setup.engine.serve, link))
        assert (await setup.ask("POST", "/containers/create", {"Image": "nginx"}))[0] == 201


async def test_chain_of_gateways_reaches_the_engine(setup: Setup, tmp_path: Path) -> None:
    async with gateway(tmp_path, setup.path, "outer.sock") as path:
        outer = Setup(path, setup.engine)
        ping = b"GET /_ping HTTP/1.1\r\nHost: x\r\nswarmnet-via: \xff,, 12\r\n\r\n"
        assert b"\r\nApi-Version: 1.41\r\n" in await outer.send_raw(ping)
        assert await outer.ask("GET", "/images/json") == (404, {"message": "no such thing"})
        assert (await outer.ask("POST", "/containers/create", {"Image": "nginx"}))[0] == 201
    named = [b" ".join(re.findall(rb"Swarmnet-Via: (.*)", each)) for each in setup.engine.asked]
    assert {len(set(re.findall(rb"\w{16}", each))) for each in named} == {2}


async def test_prune_skips_an_engine_that_answers_with_an_error(setup: Setup, monkeypatch) -> None:
    monkeypatch.setitem(ANSWERS, "GET /networks", (503, {"message": "a gateway without swarm or engine"}))
    assert await setup.ask("POST", "/networks/prune") == (200, {"NetworksDeleted": ["plain"]})
