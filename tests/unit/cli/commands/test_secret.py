"""Tests of `swarmnet secret`."""

import io
import json
from types import SimpleNamespace

import pytest
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

SECRET = types.Secret(meta=types.Meta(id="s" * 25, version=7), name="password", labels={"tier": "db"})


@pytest.mark.parametrize("source", [(), ("-",)])
def test_create_reads_standard_input(
    host: Host, monkeypatch: pytest.MonkeyPatch, source: tuple[str, ...]
) -> None:
    fake = host.manager()
    fake.answers["CreateSecret"] = [control.CreateSecretResponse(id="s" * 25)]
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(b"correct horse")))
    assert host.swarmnet("secret", "create", "-l", "tier=db", "password", *source).out == "s" * 25 + "\n"
    (request,) = fake.requests["CreateSecret"]
    assert (request.name, request.data, dict(request.labels)) == (
        "password",
        b"correct horse",
        {"tier": "db"},
    )


def test_ls_and_inspect_omit_the_data(host: Host) -> None:
    fake = host.manager()
    fake.answers["ListSecrets"] = [control.ListSecretsResponse(secrets=[SECRET])]
    fake.answers["GetSecret"] = [SECRET]
    assert host.swarmnet("secret", "ls", "--format", "{{.Name}} {{.Labels}}").out == "password tier=db\n"
    (shown,) = json.loads(host.swarmnet("secret", "inspect", "password").out)
    assert shown["Spec"] == {"Name": "password", "Labels": {"tier": "db"}}


def test_rm_prints_the_removed_name(host: Host) -> None:
    host.manager().answers["RemoveSecret"] = [control.RemoveResponse(id="s" * 25)]
    assert host.swarmnet("secret", "rm", "password").out == "password\n"
