"""The plugins' answers that need no worker, and `network configure`."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.cli import run_cli

from swarmnet.worker.plugins import cni, netavark

Run = Callable[..., dict[str, Any]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(main: Callable[[], int], request: object, *arguments: str, **variables: str) -> dict[str, Any]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(json.dumps(request).encode())))
        monkeypatch.setattr("sys.argv", ["plugin", *arguments])
        for name, value in variables.items():
            monkeypatch.setenv(f"CNI_{name}", value)
        status, result = main(), json.loads(capsys.readouterr().out)
        assert status == ("code" in result or "error" in result)
        return result

    return run


@pytest.mark.parametrize(
    ("fields", "variables", "code"),
    [
        ({"cniVersion": "0.4.0"}, {}, 1),
        ({"cniVersion": "1.0.0"}, {"COMMAND": "GC"}, 1),
        ({"ipam": {"type": "host-local"}}, {}, 2),
        ({}, {"ARGS": "IgnoreUnknown=1;IP=10.0.0.9"}, 2),
        ({}, {"CONTAINERID": ""}, 4),
        ({}, {"COMMAND": "MOVE"}, 4),
        ({}, {"NETNS": "/dev/null/absent"}, 4),
        ({"name": 7}, {}, 7),
        ({"runtimeConfig": {"aliases": "db"}}, {}, 7),
        ({}, {"COMMAND": "GC"}, 7),
        ({}, {}, 11),
        ({}, {"COMMAND": "STATUS"}, 50),
    ],
)
def test_cni_error_codes(
    run: Run, tmp_path: Path, fields: dict[str, object], variables: dict[str, str], code: int
) -> None:
    config = {"cniVersion": "1.1.0", "name": "net", "runDir": str(tmp_path)} | fields
    usual = {"COMMAND": "ADD", "CONTAINERID": "c", "IFNAME": "eth0", "NETNS": "/dev/null"}
    result = run(cni.main, config, **usual | variables)
    assert (result["code"], result["cniVersion"]) == (code, config["cniVersion"])


def test_cni_version(run: Run) -> None:
    assert run(cni.main, {"cniVersion": "0.4.0"}, COMMAND="VERSION")["supportedVersions"] == [
        "1.0.0",
        "1.1.0",
    ]
    assert run(cni.main, "text", COMMAND="VERSION")["code"] == 6


def test_netavark_refuses_options_that_it_cannot_honour(run: Run, tmp_path: Path) -> None:
    network = {"name": "net", "options": {"run_dir": str(tmp_path)}}
    assert run(netavark.main, network, "create")["ipam_options"] == {"driver": "none"}
    assert "--internal" in run(netavark.main, network | {"internal": True}, "create")["error"]
    request = {"network": network, "network_options": {"static_ips": ["10.0.0.9"]}}
    assert "--ip" in run(netavark.main, request, "setup", "/dev/null")["error"]
    request = {"network": network, "network_options": {}, "port_mappings": [{"host_port": 80}]}
    assert "cannot publish" in run(netavark.main, request, "setup", "/dev/null")["error"]


def test_plugins_import_no_heavy_module() -> None:
    script = "import sys; from swarmnet.worker.plugins import cni, netavark; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"asyncio", "dataclasses", "google.protobuf", "grpc", "structlog"} & set(modules)


def test_configure_can_be_repeated_but_replaces_no_other_network(tmp_path: Path) -> None:
    command = f"network configure --runtime podman --config-dir {tmp_path} --plugin-dir {tmp_path}".split()
    (tmp_path / "other.json").write_text("{}")
    for name, status in (("net", 0), ("net", 0), ("other", 1), ("../net", 1)):
        assert run_cli((*command, name), run_dir=str(tmp_path), context="default").status == status
    assert (tmp_path / "swarmnet").resolve().name == "swarmnet-netavark"
    assert (tmp_path / "other.json").read_text() == "{}"
