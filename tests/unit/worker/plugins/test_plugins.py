"""The plugins' answers that need no worker, and `network configure`."""

import io
import json
import socket
import stat
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.cli import run_cli
from tests.support.timeouts import TIMEOUT_S

from swarmnet.worker.plugins import client, cni, netavark
from swarmnet.worker.plugins.server import serving_plugins

Run = Callable[..., dict[str, Any]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(main: Callable[[], int], request: object, *arguments: str, **variables: str) -> dict[str, Any]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(json.dumps(request).encode())))
        monkeypatch.setattr("sys.argv", ["plugin", *arguments])
        for name, value in variables.items():
            monkeypatch.setenv(f"CNI_{name}", value)
        status, result = main(), json.loads(capsys.readouterr().out or "{}")
        assert status == ("code" in result or "error" in result)
        return result

    return run


@pytest.mark.parametrize(
    ("fields", "variables", "code"),
    [
        ({"cniVersion": "0.4.0"}, {}, 1),
        ({"cniVersion": "1.0.0"}, {"COMMAND": "GC"}, 1),
        ({"ipam": {"type": "host-local"}}, {}, 2),
        ({}, {"ARGS": "IgnoreUnknown=1;MAC=02:00:00:00:00:01"}, 2),
        ({}, {"CONTAINERID": ""}, 4),
        ({}, {"COMMAND": "MOVE"}, 4),
        ({}, {"NETNS": "/dev/null/absent"}, 4),
        ({"name": 7}, {}, 7),
        ({"runtimeConfig": {"aliases": "db"}}, {}, 7),
        ({"timeout": "soon"}, {}, 7),
        ({"bandwidth": {"egressRate": 8000}}, {}, 7),
        ({"runtimeConfig": {"portMappings": [{"hostPort": 80}]}}, {}, 7),
        ({}, {"COMMAND": "GC"}, 11),
        ({}, {}, 11),
        ({}, {"COMMAND": "STATUS"}, 50),
    ],
)
def test_cni_error_codes(
    run: Run, tmp_path: Path, fields: dict[str, object], variables: dict[str, str], code: int
) -> None:
    config = {"cniVersion": "1.1.0", "name": "net", "runDir": str(tmp_path), "timeout": 0.1} | fields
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
    request = {"network": network, "network_options": {"static_mac": "02:00:00:00:00:01"}}
    assert "--mac-address" in run(netavark.main, request, "setup", "/dev/null")["error"]


MADE = {"mac": "02:42:0a:00:00:09", "addresses": ["10.0.0.9/24"], "resolver": "127.0.0.11", "routes": []}
ADD = {"COMMAND": "ADD", "CONTAINERID": "c", "IFNAME": "eth0", "NETNS": "/dev/null"}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Return the arguments of the plugin's call, which succeeds."""
    arguments: dict[str, Any] = {}
    monkeypatch.setattr(client, "call", lambda *_, **given: arguments.update(given) or MADE)
    return arguments


@pytest.mark.parametrize(
    ("container", "arguments", "names"),
    [
        ("c", "NOMAD_JOB_ID=shop;NOMAD_GROUP_NAME=db;NOMAD_NAMESPACE=default", ["shop-db"]),
        ("c", "NOMAD_JOB_ID=shop;NOMAD_GROUP_NAME=db;NOMAD_NAMESPACE=test", ["shop-db--test", "shop-db"]),
        ("c", "K8S_POD_NAME=site;K8S_POD_NAMESPACE=site", ["site"]),
        ("default-database-1", "", ["default-database-1", "default-data"]),
        ("ab" * 32, "", ["ab" * 6]),
    ],
)
def test_default_names(
    run: Run, sent: dict[str, Any], container: str, arguments: str, names: list[str]
) -> None:
    run(
        cni.main,
        {"cniVersion": "1.0.0", "name": "net"},
        **ADD | {"CONTAINERID": container, "ARGS": arguments},
    )
    assert list(dict.fromkeys(filter(None, sent["names"]))) == names


def test_netavark_passes_addresses_and_port_ranges(run: Run, sent: dict[str, Any]) -> None:
    port = {"host_port": 90, "container_port": 80, "protocol": "tcp,udp", "host_ip": "::1", "range": 3}
    own = {"interface_name": "eth0", "static_ips": ["10.0.0.9"]}
    request = {"container_id": "c", "container_name": "c", "network": {"name": "net"}, "network_options": own}
    run(netavark.main, request | {"port_mappings": [port]}, "setup", "/dev/null")
    assert sent["ports"] == [["tcp", 90, 80, "::1", 3], ["udp", 90, 80, "::1", 3]]
    assert sent["addresses"] == ["10.0.0.9"]


def test_add_outlasts_a_worker_that_starts_late_and_then_crashes(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serve() -> None:
        for reply in (b"", json.dumps(MADE).encode()):
            with listener.accept()[0] as connection:
                connection.recv(client.MAX_MESSAGE_BYTES)
                connection.send(reply)

    def start(_: float) -> None:
        if not listener.getsockname():
            listener.bind(client.SOCKET_NAME)
            listener.listen()
            threads.submit(serve)

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(TIMEOUT_S)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr("time.sleep", start)
        assert "ips" in run(cni.main, {"cniVersion": "1.0.0", "name": "net", "runDir": "."}, **ADD)
    (undo,) = (tmp_path / "detached").iterdir()
    assert json.loads(undo.read_text()) == ["cni/net", "c", "eth0"]


async def test_only_the_workers_user_may_open_the_plugins_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    async with serving_plugins(Path(), lambda: None):
        assert stat.S_IMODE((tmp_path / client.SOCKET_NAME).stat().st_mode) == 0o600


def test_configure_upgrades_the_file_of_an_earlier_release(tmp_path: Path) -> None:
    plugin = {"type": "swarmnet", "runDir": str(tmp_path), "capabilities": {"aliases": True}}
    old = {"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": "net", "plugins": [plugin]}
    (file := tmp_path / "swarmnet-net.conflist").write_text(json.dumps(old, indent=2) + "\n")
    command = f"network configure --runtime nomad --config-dir {tmp_path} --plugin-dir {tmp_path} net"
    assert run_cli(tuple(command.split()), run_dir=str(tmp_path), context="default").status == 0
    assert json.loads(file.read_text())["plugins"][0]["capabilities"]["portMappings"]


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
