"""Run the examples of docs/api.md against a real manager, changing only the addresses."""

import asyncio
import re
import shlex
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import Parse
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from tests.e2e.manager_process import Manager, managers
from tests.support.timeouts import TIMEOUT_S

from swarmnet.client.managers import Identity, blocking_channel

TEXT = (Path(__file__).parents[2] / "docs/api.md").read_text()
ADDRESS = re.compile(r"192\.0\.2\.\d:2377")


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Manager]:
    async with managers(tmp_path, 1) as (only,):
        await only.init()
        yield only


def run_grpcurl(manager: Manager, identity: Identity, command: str) -> None:
    """Emulate a grpcurl command: resolve its method by reflection and make the call."""
    words = shlex.split(command, comments=True)[1:]
    data = words[words.index("-d") + 1] if "-d" in words else "{}"
    by_socket = any(word.startswith("unix://") for word in words)
    with blocking_channel(manager.socket if by_socket else manager.address, identity) as channel:
        pool = DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
        if "list" in words:
            assert pool.FindServiceByName(words[-1]).methods
        elif "describe" in words:
            assert pool.FindMessageTypeByName(words[-1]).fields
        else:
            service, _, name = words[-1].partition("/")
            method = pool.FindServiceByName(service).FindMethodByName(name)
            request = Parse(data, GetMessageClass(method.input_type)())
            kind = channel.unary_stream if method.server_streaming else channel.unary_unary
            call: Any = kind(f"/{service}/{name}", request_serializer=lambda each: each.SerializeToString())
            if method.server_streaming:
                answers = call(request, timeout=TIMEOUT_S)
                answers.initial_metadata()
                answers.cancel()
            else:
                call(request, timeout=TIMEOUT_S)


async def test_grpcurl_examples_work(manager: Manager) -> None:
    commands = re.findall(r"^    (grpcurl (?:.*\\\n)?.*)$", TEXT, re.MULTILINE)
    assert len(commands) > 5
    identity = await manager.operator()
    for command in commands:
        await asyncio.to_thread(run_grpcurl, manager, identity, command)


async def test_python_examples_work(manager: Manager, tmp_path: Path) -> None:
    """Two examples print the nodes, and one also a new network. One counts them, and one waits for none."""
    identity = await manager.operator()
    (tmp_path / "credentials").mkdir()
    for name, pem in {
        "ca.pem": identity.root_pem,
        "cert.pem": identity.certificate_pem,
        "key.pem": identity.key_pem.reveal(),
    }.items():
        (tmp_path / "credentials" / name).write_bytes(pem)
    programs = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
    assert len(programs) == 4
    (node,) = await manager.nodes()
    for program in programs:
        code = ADDRESS.sub(manager.address, program)
        running = await asyncio.create_subprocess_exec(
            sys.executable, "-u", "-c", code, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
        )
        assert running.stdout is not None
        if "ConfirmApplied" in code:
            assert (await running.stdout.read(), await running.wait()) == (b"", 0)
            continue
        if ".follow(" in code:
            assert await running.stdout.readline() == b"0 services on 1 nodes\n"
            running.kill()
            await running.wait()
            continue
        assert (await running.stdout.readline()).decode() == f"{node.node.hostname}\n"
        if ".watch(" in code:
            assert await running.stdout.readline() == b"watching\n"
            await manager.create_network("made-meanwhile")
            assert await running.stdout.readline() == b"CREATED made-meanwhile\n"
            running.kill()
        await running.wait()
