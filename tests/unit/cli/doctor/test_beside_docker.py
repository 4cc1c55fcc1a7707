"""`doctor`, `swarm init`, `swarm join` and the daemons on a host whose engine is in Docker's swarm."""

import json
import socket
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from threading import Thread

import pytest

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.cli.doctor.beside_docker import findings
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.faults.beside_docker import DockerSwarm
from swarmnet.host.system import docker_swarm

MANAGER = {"LocalNodeState": "active", "Cluster": {"ID": "c", "DataPathPort": 4789}}
PAGE = (Path(__file__).parents[4] / "docs/beside-docker.md").read_text()


@pytest.fixture
def info(tmp_path, monkeypatch):
    """Serve an engine's /info, which the test may change."""
    document = {"Swarm": MANAGER}

    class Engine(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(document).encode())

    monkeypatch.setattr(docker_swarm, "ENGINE", tmp_path / "e")
    with UnixStreamServer(str(tmp_path / "e"), Engine) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield document
        server.shutdown()


@pytest.mark.parametrize(
    ("document", "found"),
    [
        ({}, DockerSwarm(is_manager=True)),
        ({"Swarm": {"LocalNodeState": "active"}}, DockerSwarm()),
        ({"Swarm": MANAGER | {"Cluster": {"ID": "c", "DataPathPort": 7789}}}, DockerSwarm(True, 7789)),
        ({"Swarm": {"LocalNodeState": "inactive"}}, None),
        ({"Swarm": None}, None),
        ({"ServerVersion": "swarmnet-0.7.0"}, None),
    ],
)
def test_membership_is_read_from_the_engine(info, document, found):
    info.update(document)
    assert docker_swarm.find() == found


def test_stopped_engine_is_in_no_swarm(tmp_path, monkeypatch):
    (tmp_path / "e").touch()
    monkeypatch.setattr(docker_swarm, "ENGINE", tmp_path / "e")
    assert docker_swarm.find() is None


def test_taken_port_is_explained_with_the_options_of_the_manual(info, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        docker_swarm.check_listener(address)
        monkeypatch.setattr(docker_swarm, "DOCKER_PORTS", (taken.getsockname()[1],))
        with pytest.raises(FailedPrecondition, match="Docker's swarm uses port") as raised:
            docker_swarm.check_listener(address)
    docker_swarm.check_listener(address)
    for option in ("--listen-addr 0.0.0.0:2477", "--gossip-addr 0.0.0.0:7947", "--data-path-port 4790"):
        assert option in raised.value.hint
        assert option in PAGE


@pytest.mark.parametrize(("options", "warns"), [([], True), (["--data-path-port", "4790"], False)])
def test_init_warns_of_a_shared_vxlan_port(host, info, options, warns):
    host.manager().answers = {
        "Init": [local.InitResponse(node_id="m", address="m1:2378")],
        "GetInfo": [local.LocalInfo(state="active", local_address="127.0.0.1:2477")],
    }
    result = host.swarmnet("swarm", "init", *options)
    assert (result.status, "--data-path-port 4790" in result.err) == (0, warns)


@pytest.mark.parametrize(("port", "warns"), [(0, True), (4790, False)])
def test_join_warns_of_a_shared_vxlan_port(host, info, port, warns):
    host.worker().answers = {
        "Join": [local.JoinResponse(node_id="w")],
        "GetInfo": [local.LocalInfo(state="active", data_path_port=port)],
    }
    result = host.swarmnet("swarm", "join", "--token", "t", "m1")
    assert (result.status, "UDP port 4789" in result.err) == (0, warns)


@pytest.mark.parametrize(
    ("is_manager", "infos", "label", "fix"),
    [
        (True, {}, "hint", "--gossip-addr"),
        (True, {"worker": local.LocalInfo(state="inactive")}, "hint", "--gossip-addr"),
        (True, {"worker": local.LocalInfo(state="active")}, "warning", "--data-path-port"),
        (False, {"worker": local.LocalInfo(state="active")}, "hint", "--data-path-port"),
        (False, {"manager": local.LocalInfo(state="active", local_address="[::1]:2377")}, "hint", "promote"),
        (True, {"worker": local.LocalInfo(state="active", data_path_port=4790)}, "ok", ""),
    ],
)
def test_doctor_names_what_to_change(is_manager, infos, label, fix):
    (finding,) = findings(DockerSwarm(is_manager), infos)
    assert finding.label == label
    assert fix in finding.fix
