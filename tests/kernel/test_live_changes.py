"""A running network is encrypted, or changes its MTU, and no state in between loses a packet."""

import itertools
import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from tests.kernel import test_ingress as ingress
from tests.kernel.hosts import (
    NETWORK,
    PLAIN_PORT,
    PORT,
    TASK_PORT,
    Host,
    Lab,
    esp_count,
    silent,
    spoofed,
    vxlan_datagram,
)
from tests.kernel.policies import Task, make_policy, state_of
from tests.kernel.traffic import MARKER, Traffic

from swarmnet.core.network.datapath.desired import Desired, ForeignNamespace, PlainTunnel
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.report import NetworkReport

PLAIN = {"encrypted": False, "port": PLAIN_PORT, "agreed": ((0, 0),)}
ENCRYPTED = {**PLAIN, "encrypted": True, "port": PORT}
PREPARED = {**ENCRYPTED, "plain": PlainTunnel(PLAIN_PORT, sends=True)}
SWITCHED = {**ENCRYPTED, "plain": PlainTunnel(PLAIN_PORT, sends=False)}
_WRITES = (rt.NEW_LINK, rt.DELETE_LINK, rt.SET_LINK, rt.NEW_ROUTE, 28, 29)
"""The last two add and delete forwarding entries."""


class Killed(BaseException):
    pass


class Watched:
    """Exchanges the traffic after every single change of a link, route or forwarding entry."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, traffic: Traffic) -> None:
        self.writes_left = -1
        batch = Netlink.batch

        def one_by_one(netlink: Netlink, messages: Any) -> Any:
            answers = []
            for message in messages:
                answers += batch(netlink, [message])
                if message.type in _WRITES and netlink._socket.proto == socket.NETLINK_ROUTE:
                    traffic.exchange()
                    self.writes_left -= 1
                    if self.writes_left == 0:
                        raise Killed
            return answers

        monkeypatch.setattr(Netlink, "batch", one_by_one)


def changed(state: Desired, fields: dict[str, Any]) -> Desired:
    return replace(state, networks=(replace(state.networks[0], step=7, **fields),))


class Network:
    """A dual-stack network with an enforced policy. w1 has a task and a container, and w2 a task."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.hosts = lab, [lab.host("w1"), lab.host("w2")]
        self.tasks = [
            Task("a", self.hosts[0], 11),
            Task("b", self.hosts[1], 12),
            Task("c", self.hosts[0], 13),
        ]
        lab.namespaces.create("box")
        self.step(PLAIN)
        self.traffic = Traffic(1450)
        for one, other in itertools.permutations(self.tasks, 2):
            self.traffic.add(one.open, other.open, other.ip(4 if one.number < other.number else 6))

    def apply(self, host: Host, fields: dict[str, Any]) -> NetworkReport:
        rules = {each.service: ["*:7100-7200", "*:7000-7200/udp"] for each in self.tasks}
        state = changed(state_of(host, self.tasks, make_policy(self.tasks, rules)), fields)
        sandboxes = (
            replace(
                each,
                endpoints=(replace(each.endpoints[0], interface="eth0"),),
                foreign=ForeignNamespace(str(self.lab.namespaces.path("box"))),
            )
            if each.id == self.tasks[2].id
            else each
            for each in state.sandboxes
        )
        report = host.apply(replace(state, sandboxes=tuple(sandboxes)))
        assert (report.sandboxes, report.networks[NETWORK].error) == ({}, "")
        return report.networks[NETWORK]

    def step(self, fields: dict[str, Any]) -> None:
        """Apply a step on each host in turn, and check that it is acknowledged and needs no repair."""
        for host in self.hosts:
            report = self.apply(host, fields)
            assert (report.step, report.obstacle) == (7, "")
            assert host.run(host.datapath.reconcile()).repairs == {}

    def sh(self, task: Task, script: str) -> str:
        with task.namespaces.entered(task.host.datapath.sandbox_namespace(task.id).name):
            return subprocess.check_output(["sh", "-ec", script], text=True)

    def mtus(self) -> set[tuple[int, int]]:
        """Return the MTUs of the tasks' interfaces, each with that of a route."""
        found = set()
        for task in self.tasks:
            link = json.loads(self.sh(task, "ip -j link show eth0"))[0]["mtu"]
            for version, level, option in ((4, socket.IPPROTO_IP, 14), (6, socket.IPPROTO_IPV6, 24)):
                with task.open(
                    socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
                ) as sock:
                    sock.connect((self.tasks[task is self.tasks[0]].ip(version), 9))
                    found.add((link, sock.getsockopt(level, option)))
        return found

    def wire(self) -> tuple[bool, bool, set[int]]:
        """Report whether the tasks send plaintext and ESP, and the ports at which w1 accepts plaintext."""
        with self.lab.capture(self.hosts[0]) as frames:
            self.traffic.exchange()
        one, other = self.tasks[:2]
        accepted = set()
        with one.open(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
            receiver.bind(("", TASK_PORT))
            for port in (PLAIN_PORT, PORT):
                self.lab.replay(
                    spoofed(other.host, one.host, port, vxlan_datagram(other.ip(), one.ip())), one.host
                )
                accepted |= set() if silent(receiver) else {port}
        return any(MARKER in each for each in frames), esp_count(frames) > 0, accepted


@pytest.fixture
def network(lab: Lab) -> Iterator[Network]:
    made = Network(lab)
    with made.traffic:
        yield made


def test_mtu_falls_and_rises_without_loss(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    own_routes = (
        "ip route add 192.0.2.0/24 via 10.0.1.1 mtu 1200; ip route add 198.51.100.0/24 via 10.0.1.1 rtt 9ms"
    )
    network.sh(network.tasks[2], own_routes)
    routes = network.sh(network.tasks[2], "ip route; ip -6 route")
    Watched(monkeypatch, network.traffic)
    for mtu, former, expected in (
        (1300, [0], (1450, 1300)),
        (1300, [], (1300, 1300)),
        (0, [1300], (1450, 1300)),
        (0, [], (1450, 1450)),
    ):
        network.step({**PLAIN, "mtu": mtu, "agreed": tuple((each, 0) for each in (mtu, *former))})
        assert network.mtus() == {expected}
        assert ("mtu lock 1300" in network.sh(network.tasks[2], "ip route show 198.51.100.0/24")) == bool(
            former
        )
    assert network.sh(network.tasks[2], "ip route; ip -6 route") == routes


@pytest.mark.kernel
def test_network_is_encrypted_without_loss(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    Watched(monkeypatch, network.traffic)
    for fields, mtus, wire in (
        (PREPARED, (1450, 1416), (True, False, {PLAIN_PORT})),
        (PLAIN, (1450, 1450), (True, False, {PLAIN_PORT})),
        (PREPARED, (1450, 1416), (True, False, {PLAIN_PORT})),
        (SWITCHED, (1450, 1416), (False, True, {PLAIN_PORT})),
        (ENCRYPTED, (1416, 1416), (False, True, set())),
    ):
        network.step(fields)
        assert (network.mtus(), network.wire()) == ({mtus}, wire)
    network.hosts[0].restart()
    network.step({**ENCRYPTED, "mtu": 1400, "agreed": ((1400, 0), (0, 0))})
    with (
        network.tasks[0].open(socket.AF_INET, socket.SOCK_DGRAM) as sender,
        network.tasks[1].open(socket.AF_INET, socket.SOCK_DGRAM) as denied,
    ):
        denied.bind(("", 9000))
        sender.sendto(b"no rule", (network.tasks[1].ip(), 9000))
        assert silent(denied)


@pytest.mark.kernel
def test_worker_may_be_killed_after_any_change(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    watched, host, kills = Watched(monkeypatch, network.traffic), network.hosts[0], 0
    for fields in (PREPARED, SWITCHED, ENCRYPTED):
        for watched.writes_left in itertools.count(1):
            with suppress(Killed):
                network.apply(host, fields)
                break
            kills += 1
            host.restart()
        watched.writes_left = -1
        host.run(host.datapath.reconcile())  # reports what the last start has finished as a repair
        network.step(fields)
    assert (kills > 10, network.wire()) == (True, (False, True, set()))


@pytest.mark.kernel
def test_endpoints_come_and_go_in_each_phase(network: Network) -> None:
    third = network.lab.host("w3")
    for number, fields in enumerate((PREPARED, SWITCHED, ENCRYPTED), 20):
        network.step(fields)
        network.tasks[3:], network.hosts[2:] = [Task("d", third, number)], [third]
        network.step(fields)
        with Traffic(1450) as traffic:
            traffic.add(
                network.tasks[0].open, network.tasks[3].open, network.tasks[3].ip(), port=7190, kinds="full"
            )
            traffic.add(
                network.tasks[3].open, network.tasks[0].open, network.tasks[0].ip(6), port=7190, kinds="full"
            )
            traffic.exchange()


@pytest.mark.kernel
def test_host_that_cannot_prepare_stays_plain_and_says_why(network: Network) -> None:
    host = network.hosts[0]
    with host.underlay_socket(PORT):
        network.tasks.append(Task("d", network.hosts[1], 20))
        network.apply(network.hosts[1], PREPARED)
        assert f"another process is using UDP port {PORT}" in network.apply(host, PREPARED).obstacle
        network.traffic.add(network.tasks[0].open, network.tasks[3].open, network.tasks[3].ip())
        network.traffic.exchange()
    assert "MTU of 1416" in network.apply(host, {**PREPARED, "mtu": 1450, "agreed": ((1450, 0),)}).obstacle
    network.step(PREPARED)


def test_host_without_esp_stays_plain(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    host = network.hosts[0]
    monkeypatch.setattr(
        host.datapath, "_capability", replace(host.capability, esp=False, reason="no ESP here")
    )
    assert network.apply(host, PREPARED).obstacle == "no ESP here"
    assert network.wire() == (True, False, {PLAIN_PORT})


@pytest.mark.kernel
def test_ingress_is_encrypted_without_loss_and_keeps_its_filters(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = ingress.Swarm(lab.host("w1"), lab.host("w2"), lab.bare("x"), False)

    def step(fields: dict[str, Any]) -> None:
        for host in (swarm.one, swarm.two):
            state = ingress.wanted(swarm, host)
            ports = tuple(replace(each, number=TASK_PORT) for each in state.sandboxes[0].ports)
            forwarded = tuple(
                replace(e, number=TASK_PORT, target=TASK_PORT) for e in state.sandboxes[0].host_ports
            )
            mesh = replace(state.sandboxes[0], ports=ports, host_ports=forwarded)
            report = host.apply(changed(replace(state, sandboxes=(mesh, *state.sandboxes[1:])), fields))
            assert (report.sandboxes, report.networks[NETWORK].error) == ({}, "")
            assert host.run(host.datapath.reconcile()).repairs == {}

    def in_shop(family: int, kind: int) -> socket.socket:
        with ingress.in_task(swarm.one, ingress.SHOP):
            return socket.socket(family, kind)

    def outside(family: int, kind: int) -> socket.socket:
        return swarm.client.here(lambda: socket.socket(family, kind))

    step(PLAIN)
    with Traffic(1450) as traffic:
        traffic.add(outside, in_shop, swarm.two.address, port=TASK_PORT, kinds="small tcp")
        Watched(monkeypatch, traffic)
        for fields in (PREPARED, SWITCHED, ENCRYPTED):
            step(fields)
            ingress.assert_reaches_shop(swarm, swarm.two, ingress.OTHER, ingress.PRIVATE, expected=False)
        with lab.capture(swarm.one) as frames:
            traffic.exchange()
    assert (any(MARKER in each for each in frames), esp_count(frames) > 0) == (False, True)
