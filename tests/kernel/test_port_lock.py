"""Source MAC enforcement on task ports: by bridge port locking, or by a filter on kernels without it."""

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

_READ, _ENCODE = rt._link.__wrapped__, rt._port_options.__wrapped__


def disable_port_locking(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a kernel before Linux 5.18, which ignores the lock attribute of bridge ports."""
    monkeypatch.setattr(rt, "_LOCKED", "IFLA_BRPORT_UNKNOWN")
    monkeypatch.setattr(rt, "_link", _READ)  # bypass the caches
    monkeypatch.setattr(rt, "_port_options", _ENCODE)


@pytest.fixture
def network(lab: Lab) -> Iterator[Netlink]:
    """A netlink socket in the network's namespace on the first host."""
    namespaces = Namespaces(lab.directory / "w1" / "run" / "netns")
    with closing(namespaces):
        yield start_tasks(lab.host("w1"), namespaces)


def start_tasks(host: Host, namespaces: Namespaces) -> Netlink:
    assert host.apply(desired(host, encrypted=False, slots=3)).sandboxes == {}
    return host.here(lambda: namespaces.netlink(network_name(NETWORK)))


def can_spoof(host: Host) -> bool:
    """Report whether task 1 can reach task 2 with the addresses of task 3. Its own addresses must work."""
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


def test_ports_share_one_loaded_filter_program(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """Verifying the program takes the kernel two milliseconds, which would delay every task's start."""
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


def test_filter_enforces_the_mac_if_the_kernel_ignores_the_lock(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    disable_port_locking(monkeypatch)
    netlink = request.getfixturevalue("network")
    (host,) = lab.hosts
    assert not rt.list_links(netlink)[VXLAN].locked
    assert not can_spoof(host)
    before = {name: link.index for name, link in rt.list_links(netlink).items()}
    assert host.run(host.datapath.reconcile()).repairs == {}
    assert {name: link.index for name, link in rt.list_links(netlink).items()} == before


@pytest.mark.parametrize("old", [False, True], ids=["locks", "ignores"])
def test_unlocked_port_is_repaired_in_place(
    lab: Lab, network: Netlink, monkeypatch: pytest.MonkeyPatch, old: bool
) -> None:
    """The port was unlocked manually, or a previous worker missed that the kernel cannot lock ports."""
    (host,) = lab.hosts
    port = rt.list_links(network)[sandbox_name(task_id(host, 1))]
    assert port.locked
    unlocked = rt._link_message(port.index, family=socket.AF_BRIDGE)
    unlocked["attrs"] = [("IFLA_PROTINFO", rt._nested("IFLA_BRPORT_", LOCKED=0), rt._NESTED)]
    network.execute(rt._message(rt.SET_LINK, unlocked))
    assert can_spoof(host)
    if old:
        disable_port_locking(monkeypatch)
    with capture_logs() as logs:
        assert host.run(host.datapath.reconcile()).sandboxes == {}
    assert port.name in {each.get("task") for each in logs}
    assert not can_spoof(host)
    assert rt.list_links(network)[port.name].index == port.index


def test_missing_lock_support_is_logged_for_encrypted_networks(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only encrypted networks promise that nodes cannot impersonate each other."""
    host = lab.host("w1")
    for number, (locks, encrypted) in enumerate(((True, True), (False, False), (False, True)), 1):
        if not locks:
            disable_port_locking(monkeypatch)
        links = NetworkLinks(VNI + number, PORT + number, host.address, 1400, checksum=not encrypted)
        with capture_logs() as logs:
            host.run(host.datapath._run(host.datapath._writer.links.build_network, f"sn-{number}", links))
        assert ["Linux 5.18" in each["reason"] for each in logs] == [True] * (encrypted and not locks)
