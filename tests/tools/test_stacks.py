"""The docker CLI and `swarmnet stack` produce the same swarm state for eleven stack files.

Each file is deployed, deployed again, changed, pruned and removed.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from tests.tools.client import Docker
from tests.tools.swarm import CLIENTS, serve
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import METHODS, Host, make_host
from tests.unit.local_raft import edit

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.store import Store

FOLDER: Final = Path(__file__).parent / "stacks"
STACKS: Final = sorted(path.name for path in FOLDER.glob("*.yml") if path.name != "gone.yml")
PAIRS: Final = [
    (file, program)
    for file in STACKS
    for program in CLIENTS
    if (file, program) != ("jobs.yml", "/usr/bin/docker")  # 20.10 has no jobs in stacks
]
OBJECTS: Final = (types.Service, types.Network, types.Secret, types.Config)
_MANAGER_FIELDS: Final = ("meta", "index", "vni", "port", "updateStatus", "previousSpec", "runAt")
"""The fields that the managers set."""
_ALLOCATED_PREFIX: Final = "10.0."
"""The prefix of allocated subnets. They depend on creation order, which is random with the docker CLI."""


def _swarm() -> Store:
    """Return a swarm with the external objects that some files need, and a node with a Docker engine."""
    swarm = make_swarm()
    edit(swarm.state, types.Node, "node-w1", lambda node: node.capabilities.executors.append("docker"))
    api = make_api(swarm, FakeManagers({HERE: True, "node-m2": False}))

    async def fill() -> None:
        await api.CreateSecret(control.CreateSecretRequest(name="theirs", data=b"x"), NO_CONTEXT)
        await api.CreateConfig(control.CreateConfigRequest(name="their-site", data=b"x"), NO_CONTEXT)

    asyncio.run(fill())
    return swarm


def _snapshot(swarm: Store) -> dict[str, Any]:
    """Return all objects except those of the routing mesh, with IDs replaced by names."""
    every = [each for kind in OBJECTS for each in swarm.state.all(kind)]
    names = {each.meta.id: _name(each) for each in every}
    documents: dict[str, Any] = {}
    for message in (each for each in every if names[each.meta.id] != "ingress"):
        document = {key: value for key, value in MessageToDict(message).items() if key not in _MANAGER_FIELDS}
        if isinstance(message, types.Service):
            document["spec"].pop("asGiven", None)
            document["given"] = _without_zero_values(json.loads(message.spec.as_given or b"{}"))
        if isinstance(message, types.Network) and message.subnets[0].cidr.startswith(_ALLOCATED_PREFIX):
            del document["subnets"]
        text = json.dumps(document, sort_keys=True)
        for id_, name in names.items():
            text = text.replace(id_, name)
        documents[f"{message.DESCRIPTOR.name} {_name(message)}"] = json.loads(text)
    return documents


def _lines(swarm: Store) -> list[str]:
    """Return the snapshot as lines, which give a readable diff."""
    return json.dumps(_snapshot(swarm), indent=1, sort_keys=True).splitlines()


def _name(each: Any) -> str:
    return str(each.spec.name if isinstance(each, types.Service) else each.name)


def _without_zero_values(value: Any) -> Any:
    """Remove the zero values that the Go client sends for unset fields."""
    if isinstance(value, dict):
        fields = {name: _without_zero_values(each) for name, each in value.items()}
        return {name: each for name, each in fields.items() if each not in (None, "", False, [], {}, 0)}
    return [_without_zero_values(each) for each in value] if isinstance(value, list) else value


@pytest.fixture
def ours() -> Store:
    return _swarm()


@pytest.fixture
def host(
    ours: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    """Yield a host whose `swarmnet` CLI is connected to the swarm `ours`."""
    api = make_api(ours, FakeManagers({HERE: True, "node-m2": False}))

    def answer(name: str, request: Message) -> Message:
        return asyncio.run(getattr(api, name)(request, NO_CONTEXT))  # type: ignore[no-any-return]

    for made in make_host(tmp_path, capsys, monkeypatch):
        made.manager().answers |= {each.name: [partial(answer, each.name)] for each in METHODS.values()}
        yield made


@pytest.mark.parametrize(("file", "program"), PAIRS)
async def test_docker_and_swarmnet_stack_produce_the_same_state(
    file: str, program: str, ours: Store, host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = await asyncio.to_thread(_swarm)
    monkeypatch.setenv("EMAIL", "me@example.org")
    before = _snapshot(theirs)
    assert before == _snapshot(ours)
    (tmp_path / "docker").mkdir()
    async with serve(theirs, tmp_path / "docker", program) as docker:
        versions = set()
        for step, files in (("1", [file, "gone.yml"]), ("1", [file, "gone.yml"]), ("2", [file])):
            monkeypatch.setenv("STEP", step)
            options = [option for name in files for option in ("-c", str(FOLDER / name))]
            warned = await _deploy(docker, "--prune", "--resolve-image=never", *options, "st", STEP=step)
            result = await asyncio.to_thread(host.swarmnet, "stack", "deploy", "--prune", *options, "st")
            assert result.status == 0, result.err
            assert _lines(theirs) == _lines(ours)
            assert _key_warnings(result.err) == _key_warnings(warned)
            versions.add(json.dumps({name: each["specVersion"] for name, each in _services(ours).items()}))
        assert len(versions) == 2  # the second deployment changed nothing
        assert "Service st_gone" not in _services(ours)
        await docker.ask("stack", "rm", "st")
        assert (await asyncio.to_thread(host.swarmnet, "stack", "rm", "st")).status == 0
    assert _snapshot(theirs) == _snapshot(ours) == before


def _key_warnings(stderr: str) -> list[str]:
    """Return the warnings about the files' keys, without other notices that some docker releases print."""
    return re.findall(
        r"Ignoring .*|^\w+: (?:Setting|Exposing) .*|\w+ \w+: \S+ is deprecated in favor of [\w.]+",
        stderr,
        re.MULTILINE,
    )


def _services(swarm: Store) -> dict[str, Any]:
    return {name: each for name, each in _snapshot(swarm).items() if name.startswith("Service st_")}


async def _deploy(docker: Docker, *arguments: str, **variables: str) -> str:
    """Run `docker stack deploy`, and return its warnings."""
    variables |= {"EMAIL": "me@example.org", "HOME": "/root"}
    status, _, error = await docker.run("stack", "deploy", *arguments, **variables)
    assert status == 0, error
    return error
