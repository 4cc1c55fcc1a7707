"""Tests of `network migrate`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.core.errors import AlreadyExists, InvalidArgument

_STORED = {
    "Name": "blue",
    "Id": "n" * 25,
    "Scope": "global",
    "Driver": "overlay",
    "IPAM": {"Config": [{"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1"}]},
    "Internal": True,
    "Options": {"encrypted": ""},
    "Labels": {"team": "a"},
    "Containers": {
        "1" * 25: {"Name": "job", "Image": "host", "Command": ["sh", "-c", "echo a b"]},
        "2" * 25: {"Name": "web", "Image": "", "Command": []},
    },
}


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    (tmp_path / "file").write_text(json.dumps([_STORED]))
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.fixture
def fake(host: Host) -> FakeSwarm:
    manager = host.manager()
    manager.answers = {
        "GetCluster": [control.GetClusterResponse()],
        "ListServices": [control.ListServicesResponse()],
        "CreateNetwork": [control.CreateNetworkResponse(id="m" * 25)],
    }
    return manager


def test_migrate_creates_the_network_and_prints_a_command_per_container(
    host: Host, fake: FakeSwarm, tmp_path: Path
) -> None:
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert result.out.splitlines() == [
        "network blue is in the swarm",
        "swarmnet service create --name job --network blue host sh -c 'echo a b'",
        "swarmnet service create --name web --network blue IMAGE COMMAND...",
    ]
    (request,) = fake.requests["CreateNetwork"]
    request.request_id = ""
    assert request == control.CreateNetworkRequest(
        name="blue",
        driver="overlay",
        options={"encrypted": ""},
        subnets=["10.9.0.0/24"],
        labels={"team": "a"},
        internal=True,
    )


def test_migrate_fails_early_if_a_service_name_is_taken(host: Host, fake: FakeSwarm, tmp_path: Path) -> None:
    services = control.ListServicesResponse()
    services.services.add().service.spec.name = "web"
    fake.answers["ListServices"] = [services]
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert (result.status, result.out) == (1, "")
    assert "services with these names already exist: web\n" in result.err
    assert not fake.requests["CreateNetwork"]


def test_migrate_says_how_to_change_a_refused_subnet(host: Host, fake: FakeSwarm, tmp_path: Path) -> None:
    fake.answers["CreateNetwork"] = [InvalidArgument("the subnet overlaps", hint="Choose another.")]
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert result.err.startswith("Error: the subnet overlaps\nChoose another. To change the copy, edit")


def test_migrate_reports_the_managers_refusal(host: Host, fake: FakeSwarm, tmp_path: Path) -> None:
    fake.answers["CreateNetwork"] = [AlreadyExists("subnet 10.9.0.0/24 is network red's")]
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert (result.status, result.out) == (1, "")
    assert "subnet 10.9.0.0/24 is network red's" in result.err


@pytest.mark.parametrize(
    ("written", "why"),
    [
        ("no json", "is not the output of `swarmnet network inspect`"),
        ([{**_STORED, "Scope": "swarm"}], "contains no cluster-store network named blue"),
        ([], "contains no cluster-store network named blue"),
    ],
)
def test_migrate_accepts_only_inspect_output_of_a_cluster_store_network(
    host: Host, fake: FakeSwarm, tmp_path: Path, written: object, why: str
) -> None:
    (tmp_path / "file").write_text(written if isinstance(written, str) else json.dumps(written))
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert (result.status, result.out) == (1, "")
    assert why in result.err
    assert not fake.requests
