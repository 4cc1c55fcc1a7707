"""Restrictions from the command line to a refused packet, each beside similar packets that pass.

Internal networks are in test_cluster.py, the rules of attached containers in test_cni.py, and encryption in
test_encrypted_swarm.py.
"""

import select
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from uuid import uuid4

import pytest
from tests.e2e.labs import Swarm, address, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.wire import in_namespace

OUTSIDE: Final = "attacker"
_WAIT_S: Final = 0.2
"""A packet that takes longer counts as refused. A control is repeated, so a slow machine fails no test."""
_TARGETS: Final = {8080: 80, 8081: 81, 8082: 82, 9080: 90, 9081: 91, 9082: 92}
"""The published ports of `server`. Those from 9080 are in host mode."""


class Packet(NamedTuple):
    """A UDP datagram between hosts or services. `via` is where it is sent, if not to the receiver."""

    sender: str
    receiver: str
    port: int
    via: str = ""


class Scene:
    """The service `server` on w1, `friend` and `stranger` on w2, and the lab's hosts."""

    def __init__(self, swarm: Swarm) -> None:
        lab = swarm.lab
        self._namespaces = {each.name: lab.network_namespace(each) for each in lab.hosts}
        self._addresses = {each.name: each.address for each in lab.hosts} | {"loopback": "127.0.0.1"}
        client, w1 = self._addresses["m1"], self._addresses["w1"]
        limits = {8081: f",from={client}", 8082: f",host-ip={w1}"}
        limits |= {9081: f",from={client}", 9082: ",host-ip=127.0.0.1"}
        ports = " ".join(
            f"-p published={port},target={target},protocol=udp,mode={'host' if port >= 9080 else 'ingress'}"
            + limits.get(port, "")
            for port, target in _TARGETS.items()
        )
        swarm.ask("network create --ingress --opt encrypted=false edge")
        swarm.ask("network create --opt policy=enforce back")
        swarm.ask("network create --opt open-egress open")
        rules = "--allow-from friend:70/udp --allow-from stranger:71/udp"
        services = {
            "server": ("w1", f"{ports} {rules}"),
            "friend": ("w2", f"--allow-to {self._addresses[OUTSIDE]}:70/udp"),
            "stranger": ("w2", "--network open"),
        }
        for name, (host, options) in services.items():
            place = f"--network back --constraint node.hostname=={host}"
            swarm.ask(f"service create -d --name {name} {place} {options} host sleep infinity")
        for name, (host, _) in services.items():
            eventually(partial(swarm.running_tasks, name), f"{name} runs")
            (task,) = swarm.running_tasks(name)
            self._namespaces[name] = lab.network_namespace(lab.host(host), sandbox_namespace(task))
            self._addresses[name] = address(task)
        swarm.ask("node wait --timeout 2m")

    def delivers(self, packet: Packet) -> bool:
        payload = uuid4().bytes
        with self._socket(packet.sender) as sender, self._socket(packet.receiver) as receiver:
            receiver.bind(("0.0.0.0", _TARGETS.get(packet.port, packet.port)))
            with suppress(PermissionError):  # the sender's own namespace has dropped it
                sender.sendto(payload, (self._addresses[packet.via or packet.receiver], packet.port))
            while select.select([receiver], [], [], _WAIT_S)[0]:
                if receiver.recv(100) == payload:
                    return True
        return False

    def _socket(self, name: str) -> socket.socket:
        return in_namespace(self._namespaces[name], lambda: socket.socket(type=socket.SOCK_DGRAM))


@pytest.fixture(scope="module")
def scene(swarm: Swarm) -> Iterator[Scene]:
    yield Scene(swarm)
    swarm.ask("service rm server ingress")


# The refused packet, then its controls: one from the same sender, and one to the same port.
CASES: Final = {
    "from in mesh mode": (
        Packet(OUTSIDE, "server", 8081, via="w2"),
        Packet(OUTSIDE, "server", 8080, via="w2"),
        Packet("m1", "server", 8081, via="w2"),
    ),
    "from in host mode": (
        Packet(OUTSIDE, "server", 9081, via="w1"),
        Packet(OUTSIDE, "server", 9080, via="w1"),
        Packet("m1", "server", 9081, via="w1"),
    ),
    "host-ip in mesh mode": (
        Packet(OUTSIDE, "server", 8082, via="w2"),
        Packet(OUTSIDE, "server", 8080, via="w2"),
        Packet(OUTSIDE, "server", 8082, via="w1"),
    ),
    "host-ip in host mode": (
        Packet(OUTSIDE, "server", 9082, via="w1"),
        Packet(OUTSIDE, "server", 9080, via="w1"),
        Packet("w1", "server", 9082, via="loopback"),
    ),
    "the swarm's ports without open-egress": (
        Packet("server", OUTSIDE, 7946),
        Packet("server", OUTSIDE, 70),
        Packet("stranger", OUTSIDE, 7946),
    ),
    "an egress rule's port": (
        Packet("friend", OUTSIDE, 71),
        Packet("friend", OUTSIDE, 70),
        Packet("stranger", OUTSIDE, 71),
    ),
    "an egress rule's address": (
        Packet("friend", "m1", 70),
        Packet("friend", OUTSIDE, 70),
        Packet("stranger", "m1", 70),
    ),
    "network policy": (
        Packet("stranger", "server", 70),
        Packet("stranger", "server", 71),
        Packet("friend", "server", 70),
    ),
}


@pytest.mark.parametrize("restriction", CASES)
def test_packet_is_refused_and_its_controls_pass(scene: Scene, restriction: str) -> None:
    refused, *controls = CASES[restriction]
    for each in controls:
        eventually(partial(scene.delivers, each), f"{each} arrives")
    assert not scene.delivers(refused)
