"""An encrypted network in cluster store mode: ESP on the wire, and key rotation."""

import signal
from collections.abc import Iterator

import pytest
from tests.e2e.store_hosts import Hosts, running
from tests.support.waiting import eventually

from swarmnet.api.v1 import control_pb2


@pytest.fixture
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with running(tmp_path_factory.mktemp("kv"), tls=True) as hosts:
        yield hosts


@pytest.mark.kernel
@pytest.mark.timeout(400)
def test_encrypted_store_network_sends_only_esp_and_rotates_without_loss(
    hosts: Hosts,
) -> None:
    managers = hosts.ask("h1")
    request = control_pb2.CreateNetworkRequest(name="secret", options={"encrypted": ""})
    managers.CreateNetwork(request)
    _, web = hosts.process("h1", "web", "secret")
    pid, _ = hosts.process("h2", "client", "secret")
    eventually(lambda: hosts.reaches("h2", pid, web), "the hosts have each other's keys")

    wire, pings = hosts.folder / "wire", hosts.folder / "pings"
    watch = ["tcpdump", "-l", "-n", "-i", "eth0", "ip and not port 2379"]
    hosts.start("tcpdump", "h1", ["sh", "-c", f"exec {' '.join(map(repr, watch))} >{wire}"])
    ping = ["nsenter", f"--net=/proc/{pid}/ns/net", "sh", "-c", f"exec ping -i 0.1 {web} >{pings}"]
    hosts.start("pings", "h2", ping)
    assert "secret: done: epoch 2 is in use" in hosts.ok("h1", "key", "rotate", "--network", "secret")
    (view,) = managers.ListKeys(control_pb2.ListKeysRequest()).keys
    assert [each.number for each in view.scope.epochs] == [2]
    managers.close()

    hosts.signal("pings", signal.SIGINT)
    eventually(lambda: "packet loss" in pings.read_text(), "the pings are counted")
    assert " 0% packet loss" in pings.read_text(), pings.read_text()[-300:]
    seen = wire.read_text().splitlines()
    assert len(seen) > 20
    assert all(" ESP(spi=" in line for line in seen), seen[:5]
