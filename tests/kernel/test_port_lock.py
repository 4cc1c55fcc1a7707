"""Whose MAC a task's port lets in: by the bridge, or by a program where the kernel's bridge cannot tell."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import NETWORK, PORT, TASK_PORT, VNI, Host, Lab, desired, silent, task_id, task_ip

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.datapath import ebpf
from swarmnet.core.network.datapath.desired import network_name, sandbox_name
from swarmnet.core.network.datapath.layout import VXLAN, NetworkLinks
from swarmnet.core.network.endpoints import mac_of
from swarmnet.host.system import bpf
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.overlay import classifiers
from swarmnet.worker.network.overlay.namespaces import Namespaces

_READ = rt._link.__wrapped__


def forget_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a kernel that does not know it."""
    monkeypatch.setattr(rt, "_LOCKED", "IFLA_BRPORT_UNKNOWN")
    monkeypatch.setattr(rt, "_link", _READ)  # remembers what it read with the other name


"""An attribute of bridge ports that no kernel has: it says nothing and does nothing, as one before Linux 5.18
with the lock."""


@pytest.fixture
def network(lab: Lab) -> Iterator[Netlink]:
    """That of the first host's network, once it is there."""
    namespaces = Namespaces(lab.directory / "w1" / "run" / "netns")
    with closing(namespaces):
        yield started(lab.host("w1"), namespaces)


def started(host: Host, namespaces: Namespaces) -> Netlink:
    assert host.apply(desired(host, encrypted=False, slots=3)).sandboxes == {}
    return host.here(lambda: namespaces.netlink(network_name(NETWORK)))


def takes_anothers_address(host: Host) -> bool:
    """Whether the first task is heard by the second as the third. As itself it is."""
    path = host.datapath.sandbox_namespace(task_id(host, 1))

    def make() -> socket.socket:
        with Namespaces(path.parent).entered(path.name):
            opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
            opened.bind(("eth0", 0x0800))
            return opened

    to = task_ip(host, 2)
    with host.here(make) as sender, host.task_socket(task_id(host, 2)) as receiver:
        for source in (task_ip(host, 1), task_ip(host, 3)):
            macs = entries.raw_mac(mac_of(to)) + entries.raw_mac(mac_of(source))
            sender.send(macs + b"\x08\x00" + ipv4(source, to, 17, udp(TASK_PORT, source.encode())))
            if source == task_ip(host, 1):
                assert receiver.recv(100) == source.encode()
        return not silent(receiver)


def test_ports_share_the_program_that_is_the_same_for_all(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """The kernel takes two milliseconds to check it, and a task's start would wait for that."""
    load, loaded = bpf.load, list[bytes]()

    def count(program: bytes) -> int:
        loaded.append(program)
        return load(program)

    monkeypatch.setattr(bpf, "load", count)
    classifiers._loaded.cache_clear()
    netlink = request.getfixturevalue("network")
    assert loaded.count(ebpf.program()) == 1
    ports = [link.index for link in rt.list_links(netlink).values() if link.kind == "veth"]
    assert len(ports) == 3
    assert all(classifiers.port_is_guarded(netlink, port, classifiers.Direction.OUT) for port in ports)


def test_a_program_does_it_where_the_kernels_bridge_ignores_the_lock(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    forget_the_lock(monkeypatch)
    netlink = request.getfixturevalue("network")
    (host,) = lab.hosts
    assert not rt.list_links(netlink)[VXLAN].locked
    assert not takes_anothers_address(host)
    before = {name: link.index for name, link in rt.list_links(netlink).items()}
    assert host.run(host.datapath.reconcile()).repairs == {}
    assert {name: link.index for name, link in rt.list_links(netlink).items()} == before


@pytest.mark.parametrize("old", [False, True], ids=["locks", "ignores"])
def test_a_port_that_lets_in_any_address_is_put_right_in_its_place(
    lab: Lab, network: Netlink, monkeypatch: pytest.MonkeyPatch, old: bool
) -> None:
    """A hand undid the lock, or the worker before this one did not see that the kernel has none."""
    (host,) = lab.hosts
    port = rt.list_links(network)[sandbox_name(task_id(host, 1))]
    assert port.locked
    unlocked = rt._link_message(port.index, family=socket.AF_BRIDGE)
    unlocked["attrs"] = [("IFLA_PROTINFO", rt._nested("IFLA_BRPORT_", LOCKED=0), rt._NESTED)]
    network.execute(rt._message(rt.SET_LINK, unlocked))
    assert takes_anothers_address(host)
    if old:
        forget_the_lock(monkeypatch)
    with capture_logs() as logs:
        assert host.run(host.datapath.reconcile()).sandboxes == {}
    assert port.name in {each.get("task") for each in logs}
    assert not takes_anothers_address(host)
    assert rt.list_links(network)[port.name].index == port.index


def test_a_node_that_cannot_lock_says_what_that_means(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """An encrypted network is where its nodes are to be kept apart."""
    host = lab.host("w1")
    for number, (locks, bound) in enumerate(((True, True), (False, False), (False, True)), 1):
        if not locks:
            forget_the_lock(monkeypatch)
        links = NetworkLinks(VNI + number, PORT + number, host.address, 1400, bound=bound)
        with capture_logs() as logs:
            host.run(host.datapath._run(host.datapath._links.build_network, f"sn-{number}", links))
        assert ["Linux 5.18" in each["reason"] for each in logs] == [True] * (bound and not locks)
