"""Tests of `swarmnet stack` against a real manager API, and of its compatibility with docker's client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from google.protobuf.message import Message
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import METHODS, Host, Result, make_host

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.stack.files import load_stack
from swarmnet.core.errors import InvalidArgument
from swarmnet.manager.store import Store

FILE = """
services:
  web:
    image: host
    command: sleep ${TIME:-10}
    networks: [back]
    secrets: [key]
    configs: [site]
  db: {image: host}
networks: {back: {driver_opts: {encrypted: "false"}}}
secrets: {key: {file: key}}
configs: {site: {file: key}}
"""


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def host(
    swarm: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    (tmp_path / "stack.yml").write_text(FILE)
    (tmp_path / "key").write_text("s3cret")
    api = make_api(swarm, FakeManagers({HERE: True, "node-m2": False}))

    def answer(name: str, request: Message) -> Message:
        return asyncio.run(getattr(api, name)(request, NO_CONTEXT))  # type: ignore[no-any-return]

    for host in make_host(tmp_path, capsys, monkeypatch):
        host.manager().answers |= {each.name: [partial(answer, each.name)] for each in METHODS.values()}
        yield host


def deploy(host: Host, *more: str) -> Result:
    return host.swarmnet("stack", "deploy", "-c", str(host.run_dir / "stack.yml"), *more, "shop")


def test_stack_is_deployed_updated_pruned_and_removed(host: Host, swarm: Store) -> None:
    first, again = deploy(host), deploy(host)
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert (first.status, first.err) == (0, "")
    assert first.out.splitlines() == [
        "Creating network shop_back",
        "Creating network shop_default",
        "Creating secret shop_key",
        "Creating config shop_site",
        "Creating service shop_web",
        "Creating service shop_db",
    ]
    assert [line.split(" (")[0] for line in again.out.splitlines()] == [
        "Updating service shop_web",
        "Updating service shop_db",
    ]
    assert (list(web.spec.command), web.spec_version) == (["sleep", "10"], 1)
    assert host.swarmnet("stack", "ls").out.split() == ["NAME", "SERVICES", "shop", "2"]
    assert host.swarmnet("stack", "services", "shop", "--format", "{{.Name}}").out == "shop_db\nshop_web\n"

    (host.run_dir / "stack.yml").write_text(FILE.replace("  db: {image: host}\n", "").replace("-10", "-20"))
    pruned = deploy(host, "--prune")
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert pruned.out.splitlines()[0] == "Removing service shop_db"
    assert list(web.spec.command) == ["sleep", "20"]

    removed = host.swarmnet("stack", "rm", "shop", "nothere")
    assert removed.err.startswith("Error: Nothing found in stack: nothere\n")
    assert [each.name for each in swarm.state.all(types.Network)] == ["front", "plain"]
    assert list(swarm.state.all(types.Secret)) == []


def test_changed_secret_data_is_refused_before_services_are_updated(host: Host, swarm: Store) -> None:
    deploy(host)
    (host.run_dir / "key").write_text("another")
    (host.run_dir / "stack.yml").write_text(FILE.replace("-10", "-20"))
    refused = deploy(host)
    (web,) = swarm.state.named(types.Service, "shop_web")
    assert (refused.status, "only updates to Labels are allowed" in refused.err) == (1, True)
    assert "another" not in refused.err.splitlines()[0]
    assert list(web.spec.command) == ["sleep", "10"]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (
            ("image: host\n", "image: host\n    credential_spec: {file: x}\n"),
            "TaskTemplate.ContainerSpec.Privileges.CredentialSpec",
        ),
        (
            (
                "image: host\n",
                "image: host\n    volumes: [{type: bind, source: /a, target: /b, bind: {propagation: x}}]\n",
            ),
            "invalid propagation 'x'",
        ),
        (
            ("networks: {back", "networks: {default: {driver_opts: {colour: red}}, back"),
            "unknown option colour",
        ),
        (("file: key", "file: nothere"), "nothere: No such file or directory"),
        (("key: {file: key}", "key: {external: true}"), 'secret "key" is declared as external'),
        (("services:", "services:\n  web: {}"), "duplicate key web"),
        (("services:", "services: ["), "is not valid YAML"),
    ],
)
def test_invalid_stack_file_changes_nothing(
    host: Host, swarm: Store, change: tuple[str, str], says: str
) -> None:
    before = swarm.state.index
    (host.run_dir / "stack.yml").write_text(FILE.replace(*change))
    refused = deploy(host)
    assert (refused.status, says in refused.err, refused.out) == (1, True, "")
    assert swarm.state.index == before


def test_stack_config_output_is_idempotent(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIME", "7$")
    path = host.run_dir / "stack.yml"
    printed = host.swarmnet("stack", "config", "-c", str(path))
    monkeypatch.delenv("TIME")
    path.write_text(printed.out)
    assert host.swarmnet("stack", "config", "-c", str(path)).out == printed.out
    assert "- sleep\n    - 7$$\n" in printed.out


async def test_docker_api_shows_the_deployed_stack(host: Host, swarm: Store) -> None:
    await asyncio.to_thread(deploy, host)
    async with serving(swarm) as docker:
        services = (
            await docker.get("/services", filters='{"label":["com.docker.stack.namespace=shop"]}')
        ).body
    assert [each["Spec"]["Name"] for each in services] == ["shop_web", "shop_db"]
    assert services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] == ["sleep", "10"]


def test_yaml_scalars_are_parsed_as_in_docker(tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    file.write_text(
        "services: {web: {image: x, environment: {A: on, B: 22:22, C: 2026-01-01, D: 0x10, E: ~}}}"
    )
    environment = load_stack([str(file)], {}).services["web"]["environment"]
    assert environment == {"A": "on", "B": "22:22", "C": "2026-01-01", "D": "16", "E": None}
    with pytest.raises(InvalidArgument, match="cannot read"):
        load_stack([str(tmp_path / "nothere.yml")], {})
