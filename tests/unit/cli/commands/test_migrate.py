"""Tests of `network migrate`."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.shared_pb2 import SharedNetworks
from swarmnet.cli.commands.network.document import document
from swarmnet.core.errors import AlreadyExists, InvalidArgument
from swarmnet.core.network.kvstore.changes import with_network

_STORED = {
    "Name": "blue",
    "Id": "n" * 25,
    "Scope": "global",
    "Driver": "overlay",
    "IPAM": {"Config": [{"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1"}]},
    "Internal": True,
    "Options": {"encrypted": ""},
    "Labels": {"team": "a"},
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
        "CreateNetwork": [control.CreateNetworkResponse(id="m" * 25)],
    }
    return manager


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--subnet 10.9.0.0/24 --ip-range 10.9.0.128/25 --gateway 10.9.0.254 --aux-address router=10.9.0.200",
        "--ipv6 --subnet 10.9.0.0/24 --subnet fd00:9::/64 --gateway 10.9.0.254",
        "--ipv6 --subnet fd00:9::/64 --gateway fd00:9::9 --ip-range fd00:9::100/120",
        "--internal --label team=a --opt encrypted --mtu 1300",
    ],
)
def test_the_copy_is_attachable_and_has_every_setting_of_the_original(
    host: Host, fake: FakeSwarm, tmp_path: Path, options: str
) -> None:
    host.swarmnet("network", "create", *options.split(), "blue")
    original = _created_by(fake.requests["CreateNetwork"].pop())
    (tmp_path / "file").write_text(json.dumps([document(original, {})]))

    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")

    assert (result.status, result.out, result.err) == (0, "network blue is in the swarm\n", "")
    original.attachable = True
    assert [_created_by(each) for each in fake.requests["CreateNetwork"]] == [original]


def _created_by(request: control.CreateNetworkRequest) -> types.Network:
    return with_network(SharedNetworks(), request, "n" * 25, (), 0).networks[0]


@pytest.mark.parametrize(("given", "sent"), [({}, "false"), ({"encrypted": ""}, "")])
def test_the_swarms_default_does_not_change_the_encryption(
    host: Host, fake: FakeSwarm, tmp_path: Path, given: dict[str, str], sent: str
) -> None:
    fake.answers["GetCluster"] = [control.GetClusterResponse(cluster=types.Cluster(encrypt_by_default=True))]
    (tmp_path / "file").write_text(json.dumps([_STORED | {"Options": given}]))
    result = host.swarmnet("network", "migrate", "--from", f"{tmp_path}/file", "blue")
    assert fake.requests["CreateNetwork"][0].options == {"encrypted": sent}
    assert ("it is not encrypted, although this swarm encrypts by default" in result.err) == (not given)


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
        ([{**_STORED, "IPAM": {"Config": 5}}], "To change the copy, edit"),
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
    assert not fake.requests["CreateNetwork"]
