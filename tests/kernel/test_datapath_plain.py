"""Unencrypted networks on any kernel: links, forwarding, restarts and removal."""

import select
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import (
    NETWORK,
    PLAIN_PORT,
    VNI,
    Host,
    Lab,
    desired,
    exchange,
    silent,
    task_id,
    task_ip,
    udp_ports,
    vxlan_datagram,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import VirtualIp
from swarmnet.core.network.datapath.desired import Desired, network_name, sandbox_name
from swarmnet.core.network.datapath.layout import VXLAN
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.firewall.guard import GUARD
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.firewall.firewall import Firewall, Iptables, Nftables, install
from swarmnet.worker.network.ipsec import ipsec, xfrm
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.entries import raw_mac
from swarmnet.worker.network.netlink.netlink import Message
from swarmnet.worker.network.overlay import classifiers
from swarmnet.worker.network.overlay.classifiers import Direction, port_is_guarded
from swarmnet.worker.network.overlay.namespaces import Namespaces

_DELETE_QDISC: Final = 37


@pytest.fixture
def pair(lab: Lab) -> tuple[Host, Host]:
    """Two hosts with one task each on a plain network."""
    hosts = lab.host("w1"), lab.host("w2")
    for host, other in (hosts, hosts[::-1]):
        report = host.apply(desired(host, other, encrypted=False))
        assert report.sandboxes == {}
        assert report.networks[NETWORK].error == ""
    return hosts


def test_tasks_on_two_hosts_reach_each_other(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b, lab.capture(one) as frames:
        assert exchange(a, b, task_ip(two)) == b"hello back"
        assert exchange(b, a, task_ip(one)) == b"hello back"
    assert udp_ports(frames) == {PLAIN_PORT}


def test_virtual_ip_balances_over_tasks_on_all_hosts(pair: tuple[Host, Host]) -> None:
    """The client's own host is included, and a worker restart changes nothing."""
    one, two = pair
    virtual = VirtualIp("10.0.1.2", (task_ip(one), task_ip(two)))
    state = desired(one, two, encrypted=False)
    state = replace(state, networks=(replace(state.networks[0], virtuals=(virtual,)),))
    assert one.apply(state).sandboxes == {}
    one.restart()
    assert one.apply(state).repairs == {}
    assert one.run(one.datapath.reconcile()).repairs == {}
    near, far = (
        host.here(lambda host=host: _server(host))  # type: ignore[misc]
        for host in pair
    )
    with near, far:
        answered = {near: 0, far: 0}
        for _ in range(24):
            with one.here(lambda: _client(one, virtual.address)):
                ready, _, _ = select.select([near, far], [], [], 5)
                accepted, (client, _) = ready[0].accept()
                accepted.close()
                answered[ready[0]] += 1
                assert client == task_ip(one)
    assert min(answered.values()) > 0


def test_running_task_gets_its_virtual_ip_once_a_failed_probe_succeeds(lab, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("swarmnet.worker.network.abilities.BACK_ENDS", ())
        host = lab.host("w1")
    virtual, state = VirtualIp("10.0.1.2", (task_ip(host),)), desired(host, encrypted=False)
    state = replace(state, networks=(replace(state.networks[0], virtuals=(virtual,)),))
    assert not host.apply(state).balanced
    host.run(host.datapath.probe_again())
    report = host.apply(state)
    assert (4 in report.balanced, report.repairs) == (True, {})
    with host.here(lambda: _server(host)):
        host.here(lambda: _client(host, virtual.address)).close()


def _server(host: Host) -> socket.socket:
    path = host.datapath.sandbox_namespace(task_id(host))
    with Namespaces(path.parent).entered(path.name):
        return socket.create_server(("0.0.0.0", 80))


def _client(host: Host, address: str) -> socket.socket:
    path = host.datapath.sandbox_namespace(task_id(host))
    with Namespaces(path.parent).entered(path.name):
        return socket.create_connection((address, 80), 5)


def test_vxlan_port_conflict_is_reported_with_its_cause(lab: Lab) -> None:
    """The network works once the port is released."""
    host, other = lab.host("w1"), lab.host("w2")
    wanted = desired(host, other, encrypted=False)
    with host.udp() as taken:
        taken.bind(("", PLAIN_PORT))
        refused = host.apply(wanted)
        assert f"another process is using UDP port {PLAIN_PORT}" in refused.networks[NETWORK].error
        assert "`ss -lnup`" in refused.sandboxes[task_id(host)]
    assert host.apply(wanted).sandboxes == {}


def test_two_tasks_on_one_host_reach_each_other_without_the_underlay(lab: Lab) -> None:
    host, other = lab.host("w1"), lab.host("w2")
    host.apply(desired(host, other, encrypted=False, slots=2))
    one, two = task_id(host, 1), task_id(host, 2)
    with host.task_socket(one) as a, host.task_socket(two) as b, lab.capture(host) as frames:
        assert exchange(a, b, task_ip(host, 2)) == b"hello back"
    assert udp_ports(frames) == set()


def test_unknown_addresses_are_never_flooded(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, _ = pair
    with one.task_socket(task_id(one)) as a, lab.capture(one) as frames:
        a.sendto(b"anybody?", ("10.0.1.250", 7000))
        assert silent(a)
    assert udp_ports(frames) == set()


def test_a_frame_with_a_stolen_mac_is_dropped(lab: Lab, pair: tuple[Host, Host]) -> None:
    """Any underlay host can send on a plain network, but only from a MAC that is known to be remote."""
    one, two = pair
    with one.task_socket(task_id(one)) as a, two.udp() as sender:
        sender.sendto(vxlan_datagram(task_ip(two), task_ip(one)), (one.address, PLAIN_PORT))
        assert a.recv(100) == b"forged"
        for stolen in (mac_of(task_ip(one, 1)), "02:42:0a:00:01:fe"):
            packet = vxlan_datagram(task_ip(two), task_ip(one), mac=stolen)
            sender.sendto(packet, (one.address, PLAIN_PORT))
            assert silent(a)


def arp_claim(operation: int, ip: str, mac: str, to_ip: str, to_mac: str) -> bytes:
    """Return an ARP frame which claims that `ip` is at `mac`."""
    ends = raw_mac(mac) + IPv4Address(ip).packed + raw_mac(to_mac) + IPv4Address(to_ip).packed
    head = raw_mac(to_mac) + raw_mac(mac) + struct.pack("!HHHBBH", 0x0806, 1, 0x0800, 6, 4, operation)
    return head + ends


@contextmanager
def raw_sockets(*places: tuple[Host, int]) -> Iterator[list[socket.socket]]:
    """Yield an ARP packet socket in each of the tasks, which are given as (host, slot)."""
    with ExitStack() as stack:
        made = []
        for host, slot in places:
            path = host.datapath.sandbox_namespace(task_id(host, slot))

            def make(path: Path = path) -> socket.socket:
                with Namespaces(path.parent).entered(path.name):
                    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0806))
                    opened.bind(("eth0", 0x0806))
                    return opened

            made.append(stack.enter_context(host.here(make)))
            made[-1].settimeout(TIMEOUT_S)
        yield made


@pytest.mark.parametrize("operation", [1, 2], ids=["request", "reply"])
def test_task_cannot_claim_another_address_by_arp(lab: Lab, operation: int) -> None:
    """The target is a task on the same host. As a control, truthful ARP is delivered."""
    host, other = lab.host("w1"), lab.host("w2")
    host.apply(desired(host, other, encrypted=False, slots=2))
    hostile, victim = (task_ip(host, slot) for slot in (1, 2))
    own = mac_of(hostile)
    with raw_sockets((host, 1), (host, 2)) as (sender, receiver):
        for to in (mac_of(victim), "ff:ff:ff:ff:ff:ff"):
            sender.send(arp_claim(operation, task_ip(other), own, victim, to))
            assert silent(receiver)
            truthful = arp_claim(operation, hostile, own, victim, to)
            sender.send(truthful)
            assert receiver.recv(100)[:42] == truthful


def test_arp_from_the_underlay_is_delivered_only_if_truthful(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    victim, mac = task_ip(one), mac_of(task_ip(two))
    header = struct.pack("!II", 0x08000000, VNI << 8)
    with raw_sockets((one, 1)) as (receiver,), two.udp() as sender:
        for to in (mac_of(victim), "ff:ff:ff:ff:ff:ff"):
            sender.sendto(header + arp_claim(2, "10.0.1.250", mac, victim, to), (one.address, PLAIN_PORT))
            assert silent(receiver)
            truthful = arp_claim(2, task_ip(two), mac, victim, to)
            sender.sendto(header + truthful, (one.address, PLAIN_PORT))
            assert receiver.recv(100)[:42] == truthful


def test_no_task_is_connected_if_the_arp_filter_cannot_be_installed(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, other = lab.host("w1"), lab.host("w2")
    monkeypatch.setattr(classifiers, "NEW_FILTER", 0x7F)
    report = host.apply(desired(host, other, encrypted=False))
    assert "sch_ingress and cls_bpf" in report.sandboxes[task_id(host)]
    task = Namespaces(lab.directory / "w1" / "run" / "netns")
    with closing(task):
        links = rt.list_links(host.here(lambda: task.netlink(sandbox_name(task_id(host)))))
    assert not any(each.up for each in links.values())
    monkeypatch.undo()
    assert host.run(host.datapath.reconcile()).sandboxes == {}


def test_removed_port_filter_is_reinstalled(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    link = sandbox_name("task11xxxxxx")
    network = Namespaces(lab.directory / "w1" / "run" / "netns")
    with closing(network):
        netlink = one.here(lambda: network.netlink(network_name(NETWORK)))
        index = rt.list_links(netlink)[link].index
        netlink.execute(Message(_DELETE_QDISC, struct.pack("=B3xiIII", 0, index, 0, 0xFFFFFFF1, 0)))
        assert not port_is_guarded(netlink, index, Direction.OUT)
        assert one.run(one.datapath.reconcile()).sandboxes == {}
        assert port_is_guarded(netlink, rt.list_links(netlink)[link].index, Direction.OUT)
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"


def test_restarted_worker_leaves_correct_state_unchanged(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    wanted = desired(one, two, encrypted=False)
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        one.restart()
        with capture_logs() as logs:
            report = one.apply(wanted)
        assert report.networks[NETWORK].error == ""
        assert [each for each in logs if each["event"] == "data path programmed"] == []
        assert exchange(a, b, task_ip(two)) == b"hello back"


def test_deleted_links_are_recreated(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    network = Namespaces(lab.directory / "w1" / "run" / "netns")
    netlink = one.here(lambda: network.netlink(network_name(NETWORK)))
    sockets = (one.task_socket(task_id(one)), two.task_socket(task_id(two)))
    with closing(network), sockets[0] as a, sockets[1] as b:
        for name, owner, what in (
            (VXLAN, NETWORK, "bridge or VXLAN device reinstalled: 1"),
            (sandbox_name(task_id(one)), "", "container reconnected: 1"),
        ):
            assert one.run(one.datapath.reconcile()).repairs == {}
            netlink.execute(rt.delete_link(rt.list_links(netlink)[name].index))
            report = one.run(one.datapath.reconcile())
            assert (report.networks[NETWORK].error, report.sandboxes) == ("", {})
            assert report.repairs[owner].startswith(what)
            assert exchange(a, b, task_ip(two)) == b"hello back"


@pytest.mark.parametrize("entry", ["MAC", "ARP"])
def test_deleted_forwarding_entry_is_reinstalled(lab: Lab, pair: tuple[Host, Host], entry: str) -> None:
    one, two = pair
    network = Namespaces(lab.directory / "w1" / "run" / "netns")
    netlink = one.here(lambda: network.netlink(network_name(NETWORK)))
    index = rt.list_links(netlink)[VXLAN].index
    with closing(network):
        if entry == "MAC":
            netlink.execute(entries.delete_remote_mac(index, mac_of(task_ip(two))))
        else:
            netlink.execute(entries.delete_arp(index, task_ip(two)))
    assert one.run(one.datapath.reconcile()).repairs == {NETWORK: "forwarding entry reinstalled: 1"}
    assert one.run(one.datapath.reconcile()).repairs == {}
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"


def test_nothing_is_left_of_a_network_without_tasks(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, _ = pair
    report = one.apply(Desired(one.name, one.number, one.address))
    assert report.networks == {}
    assert list((lab.directory / "w1" / "run" / "netns").iterdir()) == []


def test_an_encrypted_network_is_refused_where_the_kernel_cannot_encrypt(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(xfrm, "new_sa", lambda *_: Message(0x7F, b""))
    host, other = lab.host("w1"), lab.host("w2")
    capability = host.capability
    report = host.apply(desired(host, other))
    assert capability is not None
    assert not capability.esp
    assert "Load the kernel modules" in capability.reason
    assert "swarmnet-worker checks again" in capability.reason
    assert report.networks[NETWORK].error == report.sandboxes[task_id(host)] == capability.reason
    assert not host.datapath.sandbox_namespace(task_id(host)).exists()
    monkeypatch.setattr(ipsec, "_probe_esp", lambda _: None)  # as if the module had been loaded
    assert host.run(host.datapath.start()) == Capability(esp=True)
    assert host.datapath.firewall
    assert host.apply(desired(host, other)).networks[NETWORK].error != capability.reason


def test_sa_failure_builds_no_links_and_keeps_the_guard_policies(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fail closed when the kernel passes the ESP probe but then refuses every SA."""
    host, other = lab.host("w1"), lab.host("w2")
    monkeypatch.setattr(host.datapath, "_capability", Capability(esp=True))
    monkeypatch.setattr(xfrm, "new_sa", lambda *_: Message(0x7F, b""))
    report = host.apply(desired(host, other))
    network = report.networks[NETWORK]
    assert (network.installed, network.sending) == ((), 0)
    assert network.error.startswith("SA 0x001")
    assert "its network is not up: SA 0x001" in report.sandboxes[task_id(host)]
    assert list((lab.directory / "w1" / "run" / "netns").iterdir()) == []
    with closing(host.xfrm()) as netlink:
        assert [policy.guard for policy in xfrm.list_policies(netlink)] == [True, True]


def test_leaving_removes_the_firewall_guard(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    host = lab.host("w1")
    guard = host.run(install(GUARD))
    monkeypatch.setattr(host.datapath, "_guard", guard)
    listing = ["nft", "list", "tables"] if guard.name == "nftables" else [guard.name, "-S"]
    rules = host.here(lambda: subprocess.check_output(listing, text=True))
    assert "swarmnet" in rules or "--pol none" in rules
    host.run(host.datapath.remove_all())
    rules = host.here(lambda: subprocess.check_output(listing, text=True))
    assert "swarmnet" not in rules
    assert "--pol none" not in rules


@pytest.mark.parametrize(
    "guard", [Nftables(GUARD), Iptables(GUARD, "iptables-legacy")], ids=lambda each: each.name
)
def test_flushed_firewall_is_reinstalled(lab: Lab, monkeypatch: pytest.MonkeyPatch, guard: Firewall) -> None:
    host = lab.host("w1")
    host.run(guard.install())
    monkeypatch.setattr(host.datapath, "_guard", guard)
    flush = ["nft", "flush", "ruleset"] if guard.name == "nftables" else [guard.name, "-F"]
    listing = ["nft", "list", "table", "inet", GUARD.name] if guard.name == "nftables" else [guard.name, "-S"]
    before = host.here(lambda: subprocess.check_output(listing, text=True))
    assert host.run(host.datapath.reconcile()).repairs == {}
    host.here(lambda: subprocess.run(flush, check=True))
    repair = host.run(host.datapath.reconcile()).repairs[""]
    assert f"reinstalled: swarmnet ({guard.name})" in repair
    assert host.here(lambda: subprocess.check_output(listing, text=True)) == before
    assert host.run(host.datapath.reconcile()).repairs == {}


def test_failure_to_reinstall_firewall_rules_is_reported(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    host = lab.host("w1")
    monkeypatch.setattr(host.datapath, "_guard", Iptables(GUARD, "no-such-iptables"))
    repair = host.run(host.datapath.reconcile()).repairs[""]
    assert repair.startswith("firewall rules NOT reinstalled: swarmnet (no-such-iptables): ")
    assert "No such file" in repair


def test_counters_come_from_the_kernel(lab: Lab) -> None:
    host = lab.host("w1")
    counters = host.run(host.datapath.counters())
    assert counters["esp_sas"] == 0
    assert all(isinstance(value, int) for value in counters.values())


def test_missing_data_path_address_is_named_in_the_error(lab: Lab) -> None:
    host, other = lab.host("w1"), lab.host("w2")
    wanted = replace(desired(host, other, encrypted=False), address="10.133.0.99")
    report = host.apply(wanted)
    assert "10.133.0.99" in report.networks[NETWORK].error


def test_only_the_network_with_an_oversized_mtu_is_refused(lab: Lab, pair: tuple[Host, Host]) -> None:
    """An existing network is not refused when the underlay's MTU drops: packets that fit still pass."""
    one, two = pair
    state = desired(one, two, encrypted=False)
    (network,) = state.networks
    large = replace(network, id="large".ljust(25, "x"), index=2, vni=VNI + 1, mtu=1451, endpoints=())
    report = one.apply(replace(state, networks=(replace(network, mtu=1400), large)))
    assert report.sandboxes == {}
    assert {id_: each.installed for id_, each in report.networks.items()} == {NETWORK: (1,), large.id: ()}
    assert "--opt mtu=1450 or less" in report.networks[large.id].error
    one.here(lambda: subprocess.run(["ip", "link", "set", "eth0", "mtu", "1400"], check=True))
    assert one.apply(replace(state, networks=(replace(network, mtu=1400),))).sandboxes == {}
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"


@pytest.mark.parametrize("change", ["address flush dev eth0", "link set eth0 down", "link set eth0 mtu 1300"])
def test_drift_in_a_sandbox_that_was_already_checked_is_repaired(lab: Lab, change: str) -> None:
    host = lab.host("w1")
    host.apply(desired(host, encrypted=False))
    namespace = f"--net={host.datapath.sandbox_namespace(task_id(host))}"
    assert host.run(host.datapath.reconcile()).repairs == {}
    subprocess.run(["nsenter", namespace, "ip", *change.split()], check=True)
    assert "container" in host.run(host.datapath.reconcile()).repairs[""]
    assert host.run(host.datapath.reconcile()).repairs == {}


@pytest.mark.parametrize(
    "change",
    [
        "ip neighbour del {ip} dev vx0",
        "bridge fdb del {mac} dev vx0 self",
        "bridge fdb del {mac} dev vx0 master",
        "tc qdisc del dev {port} clsact",
        "ip link set vx0 down",
    ],
)
def test_drift_in_a_network_that_was_already_checked_is_repaired(
    pair: tuple[Host, Host], change: str
) -> None:
    one, two = pair
    assert one.run(one.datapath.reconcile()).repairs == {}
    namespace = one.datapath.sandbox_namespace(task_id(one)).with_name(network_name(NETWORK))
    command = change.format(ip=task_ip(two), mac=mac_of(task_ip(two)), port=sandbox_name(task_id(one)))
    subprocess.run(["nsenter", f"--net={namespace}", *command.split()], check=True)
    assert one.run(one.datapath.reconcile()).repairs
    assert one.run(one.datapath.reconcile()).repairs == {}
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"
