"""Tests of the options of list and inspect commands. Exact output is in tests/golden."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host, make_host
from tests.unit.sample_swarm import M2, NET_A, NET_B, answers


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.manager().answers.update(answers())
        yield host


@pytest.mark.parametrize(
    ("options", "out"),
    [
        ("-q", "alphaaaaaaaa\nbeta0bbbbbbb\n"),
        ("-q --no-trunc", f"{NET_A}\n{NET_B}\n"),
        ("--format {{.Name}}:{{.Encrypted}}", "backend:false\nmy-multi-host-network:true\n"),
        ("--format {{json.Name}}", None),
        ("--format {{.Name", None),
        ("--format {{.Nmae}}", None),
        ("--filter name=multi -q", "beta0bbbbbbb\n"),
        ("--filter id=alpha -q", "alphaaaaaaaa\n"),
        ("--filter label=team -q", "beta0bbbbbbb\n"),
        ("--filter label=team=blue --filter driver=overlay -q", "beta0bbbbbbb\n"),
        ("--filter label=team=red -q", ""),
        ("--filter name=back --filter name=multi -q", "alphaaaaaaaa\nbeta0bbbbbbb\n"),
        ("--filter colour=blue", None),
        ("--filter name", None),
    ],
)
def test_list_options(host: Host, options: str, out: str | None) -> None:
    result = host.swarmnet("network", "ls", *options.split())
    if out is None:
        assert (result.status, result.out) == (1, "")
        assert result.err.startswith("Error: invalid")
        assert len(result.err.splitlines()) == 2  # the error and a hint
    else:
        assert (result.status, result.out, result.err) == (0, out, "")


def test_table_template_selects_columns(host: Host) -> None:
    assert host.swarmnet("network", "ls", "--format", r"table {{.Name}}\t{{.VNI}}\t{{.Subnets}}").out == (
        "NAME                    VNI       SUBNETS\n"
        "backend                 4096\n"
        "my-multi-host-network   4097      10.0.1.0/24\n"
    )


def test_json_is_one_object_a_line(host: Host) -> None:
    lines = host.swarmnet("node", "ls", "--format", "json").out.splitlines()
    assert [json.loads(line)["Hostname"] for line in lines] == ["m1", "m2", "w1", "w2"]
    assert json.loads(lines[0])["Self"] == "true"


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        (["role=manager"], ["m1", "m2"]),
        (["label=zone=a"], ["w1"]),
        (["name=1"], ["m1", "w1"]),
        ([f"id={M2[:4]}"], ["m2"]),
    ],
)
def test_node_filters(host: Host, filters: list[str], names: list[str]) -> None:
    options = [part for text in filters for part in ("--filter", text)]
    assert host.swarmnet("node", "ls", "--format", "{{.Hostname}}", *options).out.split() == names


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("label=team", "data"),
        ("label=team=shop", "data"),
        ("label=team=other", ""),
        ("driver=local", "data old"),
        ("driver=nfs", ""),
    ],
)
def test_volume_filters(host: Host, text: str, names: str) -> None:
    assert host.swarmnet("volume", "ls", "-q", "--filter", text).out.split() == names.split()


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        ("desired-state=running", ["t1new", "t2new"]),
        ("name=web.1", ["t1new", "t1old"]),
        ("node=w1", ["t1new", "t1old"]),
        ("id=t2", ["t2new"]),
    ],
)
def test_task_filters(host: Host, text: str, ids: list[str]) -> None:
    out = host.swarmnet("service", "ps", "web", "-q", "--filter", text).out
    assert [line[:5] for line in out.splitlines()] == ids


@pytest.mark.parametrize(
    ("text", "name"),
    [("mode=global", "logs"), ("label=tier", "web"), ("name=we", "web"), ("id=logs", "logs")],
)
def test_service_filters(host: Host, text: str, name: str) -> None:
    assert host.swarmnet("service", "ls", "--format", "{{.Name}}", "--filter", text).out == f"{name}\n"


def test_inspect_with_a_template(host: Host) -> None:
    wanted = "{{upper .Name}} {{range .IPAM.Config}}{{.Subnet}}{{end}} {{json .Labels}}"
    result = host.swarmnet("network", "inspect", "--format", wanted, "my-multi-host-network")
    assert result.out == 'MY-MULTI-HOST-NETWORK 10.0.1.0/24 {"team": "blue", "tier": "web"}\n'


def test_inspect_shows_found_objects_and_reports_missing_ones(host: Host) -> None:
    result = host.swarmnet("network", "inspect", "nope", "backend")
    assert [each["Name"] for each in json.loads(result.out)] == ["backend"]
    assert result.err == "Error: network nope not found\nRun `swarmnet network ls` to list them.\n"
    assert result.status == 1


def test_inspect_self_is_the_current_manager(host: Host) -> None:
    (own,) = json.loads(host.swarmnet("node", "inspect", "self").out)
    assert own["ManagerStatus"]["Leader"] is True


def test_command_aliases_and_suggestions(host: Host) -> None:
    assert host.swarmnet("network", "list").out == host.swarmnet("network", "ls").out
    assert "Did you mean 'inspect'?" in host.swarmnet("network", "inspct").err
    assert "Did you mean 'network'?" in host.swarmnet("netowrk", "ls").err


def test_subcommand_without_its_group_suggests_groups(host: Host) -> None:
    assert " or 'service rm' or " in host.swarmnet("rm").err
