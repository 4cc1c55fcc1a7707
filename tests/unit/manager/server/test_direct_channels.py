"""Web proxy environment variables do not affect connections within a swarm."""

import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_MANAGER, ROOT, MadeUpSwarm, open_listeners

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc
from swarmnet.host.node.channel import bootstrap_channel, node_channel

SOURCES = Path(__file__).parents[4]
MAKES_A_CHANNEL = re.compile(r"grpc(\.aio)?\.(in)?secure_channel\(")
CONNECTS_DIRECTLY = re.compile(r'"grpc\.enable_http_proxy", 0|\bDIRECT\b')


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Point the proxy variables at a socket that accepts connections and never answers."""
    for name in ("no_proxy", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        for name in ("grpc_proxy", "https_proxy", "http_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{listening.getsockname()[1]}")
        listening.setblocking(False)
        yield listening


async def test_manager_channels_bypass_the_proxy(proxy: socket.socket, tmp_path: Path) -> None:
    async with open_listeners(MadeUpSwarm(), tmp_path) as listeners:
        async with node_channel(AS_MANAGER, listeners.nodes) as channel:
            control = control_pb2_grpc.ControlStub(channel)
            await control.GetCluster(control_pb2.GetClusterRequest(), timeout=TIMEOUT_S)
        async with bootstrap_channel(ROOT.root_pem, listeners.bootstrap) as channel:
            bootstrap = ca_pb2_grpc.BootstrapStub(channel)
            await bootstrap.GetRootCertificate(ca_pb2.GetRootCertificateRequest(), timeout=TIMEOUT_S)
    with pytest.raises(BlockingIOError):
        proxy.accept()


def test_every_channel_of_the_product_connects_directly() -> None:
    folders = ("core", "host", "client", "manager", "worker", "cli")
    texts = {path: path.read_text() for folder in folders for path in (SOURCES / folder).rglob("*.py")}
    making = {path: text for path, text in texts.items() if MAKES_A_CHANNEL.search(text)}
    assert making
    assert [path for path, text in making.items() if not CONNECTS_DIRECTLY.search(text)] == []
