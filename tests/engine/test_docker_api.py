"""The docker CLI against the gateway with a real engine behind it: container commands pass through."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Final

import pytest
from aiohttp import ClientSession, UnixConnector
from tests.e2e.manager_process import managers
from tests.engine.engine import IMAGE, Engine, private_network, running
from tests.support.timeouts import TIMEOUT_S
from tests.tools.client import Docker, gateway

_LARGE: Final = os.urandom(1 << 20)
"""A payload larger than any buffer between the client and the engine."""


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with private_network() as popen, running(tmp_path_factory.mktemp("engine"), popen) as engine:
        yield engine


@pytest.fixture(scope="module")
async def client(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Docker]:
    folder = tmp_path_factory.mktemp("swarm")
    async with managers(folder, 1) as (manager,):
        await manager.init()
        host = manager.socket.replace("unix:", "unix://")
        async with gateway(folder, host, "docker.sock", "--engine", engine.url) as client:
            yield client


async def test_container_and_image_commands_pass_through_to_engine(
    client: Docker, engine: Engine, tmp_path: Path
) -> None:
    (tmp_path / "image").mkdir()
    (tmp_path / "image/Dockerfile").write_text(f"FROM {IMAGE}\nCOPY given /given\nRUN cat /given > /made\n")
    (tmp_path / "image/given").write_bytes(_LARGE)
    for builder, kit in (("old", "0"), ("new", "1")):
        await client.ask("build", "-t", f"built:{builder}", str(tmp_path / "image"), DOCKER_BUILDKIT=kit)
        assert await client.ask("run", "--rm", f"built:{builder}", "cat", "/made") == _LARGE
    assert b"built:old" in await client.ask("images", "--format", "{{.Repository}}:{{.Tag}}")
    saved = await client.ask("save", IMAGE)
    assert b"Loaded image" in await client.ask("load", given=saved)

    assert await client.ask("run", "--rm", "-i", IMAGE, "cat", given=_LARGE) == _LARGE
    status, out, error = await client.run("run", "--rm", IMAGE, "sh", "-c", "hostname >&2; exit 7")
    assert (status, out, len(error.strip())) == (7, b"", 12)

    await client.ask("run", "-d", "--name", "box", IMAGE, "sh", "-c", "id; exec sleep 600")
    assert b"box" in await client.ask("ps", "--format", "{{.Names}}")
    assert await client.ask("exec", "-i", "box", "cat", given=_LARGE) == _LARGE
    assert (await client.run("exec", "box", "sh", "-c", "exit 3"))[0] == 3
    assert (await client.ask("logs", "box")).startswith(b"uid=0")
    (tmp_path / "copied").write_bytes(_LARGE)
    await client.ask("cp", str(tmp_path / "copied"), "box:/copied")
    await client.ask("cp", "box:/copied", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == _LARGE
    assert engine.docker("exec", "box", "ls", "/copied") == "/copied"
    await client.ask("rm", "-f", "box")


async def test_run_and_attach_work_on_terminal(client: Docker) -> None:
    shell = ("sh", "-c", 'test -t 0; echo "status $?"; read line; echo "<$line>"; read end')
    run = ("run", "--rm", "-it", IMAGE, *shell)
    typed = {b"status 0": b"first\n", b"<first>": b"\n"}
    assert b"<first>" in client.at_a_terminal(*run, typed=typed)

    await client.ask("run", "-dit", "--name", "box", IMAGE, "sh")
    typed = {b"# ": b"echo $((6 * 7))\n", b"42": b"exit\n"}
    assert b"42" in client.at_a_terminal("attach", "box", typed=typed)
    await client.ask("rm", "box")


async def test_exec_works_over_upgraded_connection(client: Docker) -> None:
    """Connect as web dashboards do: no API version in the path, and an HTTP upgrade to a raw stream."""
    await client.ask("run", "-d", "--name", "box", IMAGE, "sleep", "600")
    command = {"AttachStdin": True, "AttachStdout": True, "AttachStderr": True, "Tty": True, "Cmd": ["sh"]}
    async with ClientSession(connector=UnixConnector(str(client.path))) as http:
        async with http.post("http://docker/containers/box/exec", json=command) as answer:
            exec_id = (await answer.json())["Id"]
        reader, writer = await asyncio.open_unix_connection(str(client.path))
        body = b'{"Tty":true,"Detach":false}\n'
        head = f"POST /exec/{exec_id}/start HTTP/1.1\r\nHost: docker\r\nContent-Length: {len(body)}\r\n"
        stream = "Content-Type: application/json\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
        writer.write((head + stream).encode() + body)
        async with asyncio.timeout(TIMEOUT_S):
            assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
            async with http.post(f"http://docker/exec/{exec_id}/resize?h=40&w=100") as answer:
                assert answer.status == HTTPStatus.OK
            writer.write(b"echo $((6 * 7))\nexit\n")
            assert b"\r\n42\r\n" in await reader.read()
        writer.close()
    await client.ask("rm", "-f", "box")


async def test_both_kinds_of_network_are_listed_but_run_needs_engine_network(client: Docker) -> None:
    await client.ask("network", "create", "--driver", "overlay", "--opt", "encrypted", "swarms")
    await client.ask("network", "create", "engines")
    names = set((await client.ask("network", "ls", "--format", "{{.Name}}/{{.Driver}}")).split())
    assert names == {b"swarms/overlay", b"engines/bridge", b"bridge/bridge", b"host/host", b"none/null"}

    await client.ask("run", "--rm", "--network", "engines", IMAGE, "true")
    status, _, error = await client.run("run", "--rm", "--network", "swarms", IMAGE, "ping", "web")
    assert status == 125
    assert "swarm-scoped network (swarms) is not compatible with `docker create` or `docker run`" in error
    assert f"docker service create --name NAME --network swarms {IMAGE} ping web" in error
    await client.ask("network", "rm", "engines")
