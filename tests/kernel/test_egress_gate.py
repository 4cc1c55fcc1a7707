"""Tasks stay isolated when the host's firewall is flushed and no worker repairs it."""

import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import pytest
from tests.kernel.hosts import PLAIN_PORT, TASK_PORT, Host, Lab, silent, task_id
from tests.kernel.test_egress import run
from tests.kernel.test_published_ports import add_ipv6, publishing, reached_from, serving
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.netlink.netlink import family_of

FLUSH_FILTER = "for c in iptables ip6tables iptables-legacy ip6tables-legacy; do $c -F || true; done"
FLUSH_NAT = FLUSH_FILTER.replace("-F", "-t nat -F")
FLUSH_ALL = """nft flush ruleset
for t in filter mangle nat; do iptables-legacy -t $t -F && ip6tables-legacy -t $t -F || exit; done"""


class Addresses(NamedTuple):
    """The addresses of one IP version."""

    worker: str
    neighbour: str
    task: str


class Topology(NamedTuple):
    """A worker whose task publishes port 80 as 8080, and a neighbour with a route to the task."""

    worker: Host
    neighbour: Host
    wanted: Desired
    versions: tuple[Addresses, Addresses]


@pytest.fixture(params=["nftables", "iptables", pytest.param("uml", marks=pytest.mark.kernel)])
def scene(lab: Lab, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Topology:
    if request.param == "iptables":
        monkeypatch.setattr(firewall, "update", lambda *args, real=firewall.update, **_: real(*args))
    worker, neighbour = lab.host("w1"), lab.bare("x")
    wanted = publishing(worker, neighbour, HostPort("tcp", 8080, 80))
    (network,) = wanted.networks
    wanted = replace(
        wanted, networks=(replace(network, port=PLAIN_PORT + 1),)
    )  # the tests listen on the default port
    ipv4, ipv6 = worker.apply(wanted).egress[task_id(worker)]
    versions = (
        Addresses(worker.address, neighbour.address, ipv4),
        Addresses(add_ipv6(worker), add_ipv6(neighbour), ipv6),
    )
    for each in versions:
        run(neighbour, "ip", "route", "add", each.task, "via", each.worker)
    return Topology(worker, neighbour, wanted, versions)


def listening(host: Host, address: str, port: int) -> socket.socket:
    made = host.here(lambda: socket.socket(family_of(address), socket.SOCK_DGRAM))
    made.bind((address, port))
    made.settimeout(TIMEOUT_S)
    return made


def socket_pairs(scene: Topology) -> Iterator[tuple[Addresses, socket.socket, socket.socket]]:
    """Yield a UDP socket of the task and one of the neighbour, for each IP version."""
    for each in scene.versions:
        task = scene.worker.task_socket(task_id(scene.worker), family=family_of(each.task))
        with task, listening(scene.neighbour, each.neighbour, TASK_PORT) as far:
            yield each, task, far


def connects(scene: Topology, host: Host, address: str) -> bool:
    """Report whether the task can connect to a listener on the manager port of `host`."""
    family = family_of(address)
    client = scene.worker.task_socket(task_id(scene.worker), kind=socket.SOCK_STREAM, family=family)
    with client, host.here(lambda: socket.create_server((address, MANAGER_PORT), family=family)):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.settimeout(0.2)
        return client.connect_ex((address, MANAGER_PORT)) == 0


def assert_isolated(scene: Topology) -> None:
    for at, task, far in socket_pairs(scene):
        far.sendto(b"unsolicited", (at.task, TASK_PORT))
        with listening(scene.worker, at.worker, PLAIN_PORT) as vxlan:
            task.sendto(b"vxlan", (at.worker, PLAIN_PORT))
            assert silent(vxlan, 0.1)
        assert silent(task, 0.1)
    for at in scene.versions:
        assert not connects(scene, scene.worker, at.worker)
        assert not connects(scene, scene.neighbour, at.neighbour)


def assert_connected(scene: Topology) -> None:
    """Check the published port, and a fragmented reply to the task's outbound traffic."""
    for at, task, far in socket_pairs(scene):
        task.sendto(b"hello", (at.neighbour, TASK_PORT))
        far.sendto(bytes(4000), far.recvfrom(100)[1])
        assert len(task.recv(5000)) == 4000
        with serving(scene.worker, 80) as server:
            assert reached_from(scene.neighbour, at.worker, 8080, server) == at.neighbour


def test_firewall_flush_exposes_no_task(scene: Topology) -> None:
    worker = scene.worker
    run(worker, "sh", "-c", FLUSH_FILTER)
    assert_isolated(scene)
    assert_connected(scene)

    worker.run(worker.datapath.reconcile())
    run(worker, "sh", "-c", FLUSH_ALL)
    assert_isolated(scene)
    worker.run(worker.datapath.reconcile())
    assert_connected(scene)

    run(worker, "sh", "-c", f"{FLUSH_ALL}; tc qdisc del dev {EGRESS} clsact")
    for at, task, far in socket_pairs(scene):
        far.sendto(b"the control", (at.task, TASK_PORT))
        assert task.recv(100) == b"the control"
    for at in scene.versions:
        assert connects(scene, worker, at.worker)


@pytest.mark.parametrize("restarts", [False, True])
def test_flows_that_began_without_nat_recover_with_the_rules(scene: Topology, restarts: bool) -> None:
    worker = scene.worker
    (sandbox,) = scene.wanted.sandboxes
    wanted = replace(
        scene.wanted, sandboxes=(replace(sandbox, host_ports=(HostPort("udp", 8081, TASK_PORT),)),)
    )
    worker.apply(wanted)
    for at, task, far in socket_pairs(scene):
        run(worker, "sh", "-c", FLUSH_NAT)
        with listening(scene.neighbour, at.neighbour, 9) as client:
            client.sendto(b"early", (at.worker, 8081))
            task.sendto(b"early", (at.neighbour, TASK_PORT))
            assert far.recvfrom(100)[1][0] == at.task
            if restarts:
                worker.restart()
                worker.apply(wanted)
            else:
                worker.run(worker.datapath.reconcile())
                assert worker.run(worker.datapath.finish_changes())
            task.sendto(b"late", (at.neighbour, TASK_PORT))
            assert far.recvfrom(100)[1][0] == at.worker
            client.sendto(b"late", (at.worker, 8081))
            assert task.recv(100) == b"late"


@pytest.mark.parametrize("scene", ["nftables"], indirect=True)
def test_a_worker_adds_the_gate_to_running_tasks(scene: Topology) -> None:
    """The kernel is as a previous release leaves it. Connections survive, and so do the task's links."""
    worker = scene.worker
    run(worker, "sh", "-ec", f"tc qdisc del dev {EGRESS} clsact; nft delete table inet swarmnet-isolation")
    with serving(worker, 80) as server:
        client = scene.neighbour.here(lambda: socket.create_connection((worker.address, 8080), TIMEOUT_S))
        with client, closing(server.accept()[0]) as accepted:
            worker.restart()
            assert worker.apply(scene.wanted).sandboxes == {}
            client.sendall(b"still")
            assert accepted.recv(100) == b"still"
    assert worker.run(worker.datapath.reconcile()).repairs == {}
    run(worker, "sh", "-c", FLUSH_ALL)
    assert_isolated(scene)


@pytest.mark.parametrize("scene", ["nftables"], indirect=True)
def test_options_and_fragments_do_not_hide_the_vxlan_port(scene: Topology) -> None:
    run(scene.worker, "sh", "-c", FLUSH_ALL)
    for at, task, _ in socket_pairs(scene):
        if ":" in at.task:
            for header in (socket.IPV6_HOPOPTS, socket.IPV6_DSTOPTS):
                task.setsockopt(socket.IPPROTO_IPV6, header, bytes([0, 1, 0x1E, 12]) + bytes(12))
        else:
            task.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, b"\x01" * 8)
        with (
            listening(scene.worker, at.worker, PLAIN_PORT) as vxlan,
            listening(scene.worker, at.worker, 9) as other,
        ):
            for size in (10, 4000):
                for port in (PLAIN_PORT, 9):
                    task.sendto(bytes(size), (at.worker, port))
                assert len(other.recv(5000)) == size
            assert silent(vxlan, 0.1)
