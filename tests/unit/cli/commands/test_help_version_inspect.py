"""Tests of the generic commands `help`, `version` and `inspect`."""

import json
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from tests.unit.cli.commands.test_completion import completed
from tests.unit.fake_swarm import Host, make_host
from tests.unit.sample_swarm import NET_B, answers

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.manager().answers.update(answers())
        yield host


@pytest.mark.parametrize("path", ["", "service", "service create", "network list"])
def test_help_matches_the_help_option(host: Host, path: str) -> None:
    result = host.swarmnet("help", *path.split())
    expected = host.swarmnet(*path.split(), "--help")
    assert result.status == 0
    assert result.out == expected.out != ""


@pytest.mark.parametrize(
    ("path", "why"),
    [("servcie", "'service'?"), ("service crate", "mean one of: 'create'"), ("ps x", "ps has no commands")],
)
def test_help_of_an_unknown_command_fails(host: Host, path: str, why: str) -> None:
    result = host.swarmnet("help", *path.split())
    assert (result.status, result.out) == (1, "")
    assert why in result.err


def test_help_completes_commands(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    assert completed(host, monkeypatch, "swarmnet help netw") == ["network"]
    assert completed(host, monkeypatch, "swarmnet help network in") == ["inspect"]
    assert completed(host, monkeypatch, "swarmnet help nothing in") == []


def test_version_without_daemons(tmp_path: Path, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMNET_RUN_DIR", str(tmp_path / "none"))
    result = host.swarmnet("version")
    assert result.status == 1
    assert result.out.startswith("Client:\n Version: ")
    assert result.err.startswith("Error: Cannot connect to a swarmnet daemon")
    assert host.swarmnet("version", "--format", "{{.Server.Version}}").out == "\n"
    elsewhere = host.swarmnet("-H", "192.0.2.1", "version")
    assert (elsewhere.status, elsewhere.err, len(elsewhere.out.splitlines())) == (0, "", 2)


def test_version_lists_both_daemons(host: Host) -> None:
    host.worker().answers["GetInfo"] = [local.LocalInfo(version="1.2.2", role=types.ROLE_WORKER)]
    server = json.loads(host.swarmnet("version", "--format", "json").out)["Server"]
    assert server["Version"] == "1.2.3"
    assert {each["Name"]: each["Version"] for each in server["Components"]} == {
        "swarmnet-manager": "1.2.3",
        "swarmnet-worker": "1.2.2",
    }


@pytest.mark.parametrize(
    ("kind", "ref"),
    [
        ("network", "backend"),
        ("service", "web"),
        ("node", "w1"),
        ("secret", "db-password"),
        ("config", "site.conf"),
        ("volume", "data"),
    ],
)
def test_inspect_matches_the_type_specific_command(host: Host, kind: str, ref: str) -> None:
    shown = host.swarmnet("inspect", ref)
    assert (shown.status, shown.err) == (0, "")
    assert shown.out == host.swarmnet(kind, "inspect", ref).out
    assert shown.out == host.swarmnet("inspect", "--type", kind, ref).out


def test_inspect_shows_a_task_as_docker_does(host: Host) -> None:
    assert host.swarmnet("inspect", "--format", "{{.Status.State}}", "web.1").out == "running\n"


def test_inspect_prefers_a_name_to_an_id_prefix(host: Host) -> None:
    (fake,) = host.fakes
    by_id = host.swarmnet("inspect", "--format", "{{.Id}}", NET_B[:4])
    assert by_id.out == f"{NET_B}\n"
    network = answers()["GetNetwork"][0]
    # as if its ID began with "web"
    fake.answers["GetNetwork"] = [lambda request: network(type(request)(ref=NET_B))]
    assert host.swarmnet("inspect", "--format", "{{.Spec.Name}}", "web").out == "web\n"
    fake.answers["GetNetwork"] = [InvalidArgument("network web is ambiguous")]
    assert host.swarmnet("inspect", "--format", "{{.Spec.Name}}", "web").out == "web\n"


def test_inspect_shows_found_objects_and_reports_missing_ones(host: Host) -> None:
    shown = host.swarmnet("inspect", "backend", "nothing", "w1")
    assert shown.status == 1
    assert len(json.loads(shown.out)) == 2
    assert shown.err.startswith("Error: no such object: nothing\n")


def test_inspect_explains_how_to_select_an_ambiguous_volume(host: Host) -> None:
    (fake,) = host.fakes
    fake.answers["GetVolume"] = [InvalidArgument("there are 2 volumes old", hint="Name a node: --node w1.")]
    assert "`swarmnet volume inspect --node NODE old`" in host.swarmnet("inspect", "old").err


def test_inspect_works_with_managers_that_lack_get_task(host: Host) -> None:
    (fake,) = host.fakes
    fake.answers["GetTask"] = [grpc.StatusCode.UNIMPLEMENTED]
    assert host.swarmnet("inspect", "--format", "{{.Description.Hostname}}", "w1").out == "w1\n"


def test_inspect_completes_objects_of_all_kinds(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    offered = completed(host, monkeypatch, "swarmnet inspect ")
    assert {"backend", "web", "web.1", "w1", "db-password", "site.conf"} <= set(offered)
