"""What is not the swarm's goes to the host's engine, byte for byte; this one is made up here."""

from __future__ import annotations

import asyncio
import json
import select
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.control_api import HERE, MadeUpManagers, make_api, make_swarm
from tests.unit.docker_gateway import Straight

from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway
from swarmnet.cli.docker_api.listening import unix_socket
from swarmnet.cli.docker_api.server import serving
from swarmnet.client.client import Client
from swarmnet.core.errors import DeadlineExceeded, NotAManager

LOCAL = {"Name": "mine", "Id": "f" * 64, "Scope": "local", "Driver": "bridge", "Labels": {}}
SHOWN = LOCAL | {"Name": "front", "Driver": "swarmnet"}
"""A network of the swarm as a worker shows it to the engine."""
ANSWERS = {
    "GET /_ping": (200, "OK"),
    "GET /networks": (200, [LOCAL, SHOWN, {"Name": "old", "Scope": "swarm"}]),
    "GET /networks/mine": (200, LOCAL),
    "GET /info": (200, {"Name": "host", "Containers": 7, "Swarm": {"LocalNodeState": "inactive"}}),
    "POST /containers/create": (201, {"Id": "c" * 64, "Warnings": []}),
    "POST /networks/prune": (200, {"NetworksDeleted": ["mine", "front"]}),
}


@dataclass
class MadeUpEngine:
    """Answers by `ANSWERS`; what asks to be a stream becomes an echo, once all was said."""

    path: str
    asked: list[bytes] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if b"Upgrade: tcp" in head:
            writer.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
            said = await reader.read()  # to its end
            writer.write(said[::-1])
            self.asked.append(head + said)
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
class Place:
    path: str
    engine: MadeUpEngine

    async def say(self, raw: bytes, *, end: bool = False) -> bytes:
        """All that comes back. `end`: of what is said, by half a close."""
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
        status_line, _, answer = (await self.say(head.encode() + body)).partition(b"\r\n\r\n")
        return int(status_line.split()[1]), json.loads(answer or "null")


@asynccontextmanager
async def gateway(folder: Path, engine: str) -> AsyncIterator[str]:
    swarm = Straight(make_api(make_swarm(), MadeUpManagers({HERE: True, "node-m2": False})))
    path = str(folder / "d.sock")
    with unix_socket(path) as listening:
        async with serving(Gateway(cast("Client", swarm), Engine(engine)), listening):
            yield path


async def test_what_a_lost_client_follows_ends_at_the_engine(tmp_path: Path) -> None:
    """It may have nothing more to say, and would never hear of it."""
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
        async with asyncio.timeout(TIMEOUT_S):  # closed with something unread: that resets the connection
            await ended.wait()


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[Place]:
    engine = MadeUpEngine(str(tmp_path / "e.sock"))
    server = await asyncio.start_unix_server(engine.serve, engine.path)
    async with server, gateway(tmp_path, engine.path) as path:
        yield Place(path, engine)


async def test_what_is_the_engines_arrives_as_it_was_said(place: Place) -> None:
    head = b"POST /v1.41/build?t=x HTTP/1.1\r\nHost: docker\r\nX-Odd:  \xff \r\nContent-Length: 4"
    said = head + b"\r\n\r\n\x00\x01\r\n"
    answer = await place.say(said)
    assert answer.startswith(b"HTTP/1.1 404 X")
    assert [each.replace(b"Connection: close\r\n", b"") for each in place.engine.asked] == [said]


async def test_a_connection_that_becomes_a_stream_goes_both_ways_and_ends_one_by_one(place: Place) -> None:
    head = b"POST /exec/1/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n"
    said = bytes(range(256)) * 1000
    answer = await place.say(head + said, end=True)
    assert place.engine.asked == [head + said]
    assert answer.partition(b"\r\n\r\n")[2] == said[::-1]


async def test_clients_speak_what_both_understand(place: Place) -> None:
    answer = await place.say(b"HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"\r\nApi-Version: 1.41\r\n" in answer


async def test_networks_and_info_are_of_both(place: Place) -> None:
    _, networks = await place.ask("GET", "/networks")
    _, info = await place.ask("GET", "/info")
    assert isinstance(networks, list)
    assert isinstance(info, dict)
    assert [each["Name"] for each in networks] == ["front", "plain", "mine"]
    assert await place.ask("GET", "/networks/mine") == (200, LOCAL)
    assert (info["Containers"], info["Swarm"]["ControlAvailable"]) == (7, True)


async def test_unused_networks_of_both_go_and_one_in_use_is_not_said_to_be_gone(place: Place) -> None:
    """`front` is in use: the engine, which knows no service, takes away what it was shown of it."""
    assert await place.ask("POST", "/networks/prune") == (200, {"NetworksDeleted": ["plain", "mine"]})


async def test_an_error_of_one_network_keeps_no_other(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    await place.ask("POST", "/networks/create", {"Name": "new", "Driver": "overlay"})
    remove = Straight.invoke

    async def invoke(self: Straight, rpc: Any, request: Any, timeout_s: float | None = None) -> Any:
        if rpc.name == "RemoveNetwork" and request.ref == "net-plain":
            raise DeadlineExceeded("no answer in time")
        return await remove(self, rpc, request, timeout_s)

    monkeypatch.setattr(Straight, "invoke", invoke)
    assert await place.ask("POST", "/networks/prune") == (500, {"message": "no answer in time"})
    assert any(b"/networks/prune" in each for each in place.engine.asked)
    _, left = await place.ask("GET", "/networks")
    assert [each["Name"] for each in cast("list[dict[str, str]]", left)] == ["front", "plain", "mine"]


async def test_an_engine_alone_is_pruned_alone(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """`docker system prune` on a host that is in no swarm yet."""

    async def invoke(*_: object) -> None:
        raise NotAManager("in no swarm")

    monkeypatch.setattr(Straight, "invoke", invoke)
    assert await place.ask("POST", "/networks/prune") == (200, {"NetworksDeleted": ["mine"]})


@pytest.mark.parametrize(
    "body",
    [
        {"Image": "nginx", "Cmd": ["a b"], "HostConfig": {"NetworkMode": "front"}},
        {"image": "nginx", "cmd": ["a b"], "networkingconfig": {"endpointsconfig": {"front": {}}}},
    ],
)
async def test_containers_cannot_be_on_the_swarms_networks(place: Place, body: dict[str, object]) -> None:
    status, answer = await place.ask("POST", "/containers/create", body)
    assert (status, answer) == (
        403,
        {
            "message": "swarm-scoped network (front) is not compatible with `docker create` or `docker run`. "
            "This network can only be used by a docker service.\n"
            "docker service create --name NAME --network front nginx 'a b'"
        },
    )
    assert not any(b"/containers" in each for each in place.engine.asked)


@pytest.mark.parametrize("network", ["default", "mine", "container:abc", "nobody-knows"])
async def test_other_containers_are_the_engines(place: Place, network: str) -> None:
    body = {"Image": "nginx", "HostConfig": {"NetworkMode": network}}
    assert (await place.ask("POST", "/containers/create", body))[0] == 201
    assert place.engine.asked[-1].endswith(b"\r\n\r\n" + json.dumps(body).encode())


async def test_without_an_engine_it_is_said(tmp_path: Path) -> None:
    async with gateway(tmp_path, "") as path:
        place = Place(path, MadeUpEngine(""))
        status, answer = await place.ask("GET", "/v1.41/containers/json")
        assert (status, "this needs a Docker engine" in str(answer)) == (503, True)
        assert (await place.ask("POST", "/containers/create", {"Image": "nginx"}))[0] == 503
        assert (await place.ask("GET", "/networks/nothere")) == (
            404,
            {"message": "network nothere not found"},
        )
        assert (await place.say(b"nonsense\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        assert (await place.say(b"GET /" + b"x" * 70_000)).startswith(b"HTTP/1.1 400 ")
