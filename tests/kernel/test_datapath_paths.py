"""Underlay variants: IPv6, ESP in UDP, NAT between hosts, and MTUs."""

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from ipaddress import IPv6Network
from pathlib import Path

import pytest
from tests.kernel.hosts import (
    NETWORK,
    PORT,
    TASK_PORT,
    Host,
    Lab,
    desired,
    esp_count,
    exchange,
    silent,
    spoofed,
    task_id,
    task_ip,
    udp_ports,
    vxlan_datagram,
)
from tests.support.waiting import eventually
from tests.unit.datapath_cases import remote

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.ipsec.encapsulation import Encapsulation
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.report import NetworkReport

Change = Callable[[Desired], Desired]
Sockets = tuple[socket.socket, socket.socket]
_MTU_DISCOVER, _DONT_FRAGMENT = 10, 2
"""IP_MTU_DISCOVER and IP_PMTUDISC_DO of linux/in.h."""


def unchanged(wanted: Desired) -> Desired:
    return wanted


def in_udp(wanted: Desired) -> Desired:
    return replace(wanted, encap=True)


@contextmanager
def connected(
    lab: Lab, change: Change = unchanged, *, encrypted: bool = True, family: int = socket.AF_INET
) -> Iterator[tuple[Host, Host, Sockets]]:
    """Yield two hosts with one task each, and a socket in each task."""
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        report = host.apply(change(desired(host, other, encrypted=encrypted)))
        assert report.sandboxes == {}
        assert report.networks[NETWORK] == NetworkReport(installed=(1,), sending=1)
    with (
        one.task_socket(task_id(one), family=family) as a,
        two.task_socket(task_id(two), family=family) as b,
    ):
        yield one, two, (a, b)


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    made = Lab(tmp_path, request.param)
    try:
        yield made
    finally:
        made.close()


def test_plain_network_works_on_both_underlays(lab: Lab) -> None:
    with connected(lab, encrypted=False) as (one, two, sockets), lab.capture(one) as frames:
        assert exchange(*sockets, task_ip(two)) == b"hello back"
    assert any(b"hello" in frame for frame in frames)


@pytest.mark.kernel
def test_encrypted_network_works_on_both_underlays(lab: Lab) -> None:
    with connected(lab) as (one, two, sockets), lab.capture(one) as frames:
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        two.restart()
        assert two.apply(desired(two, one)).networks[NETWORK].installed == (1,)
        assert exchange(*sockets, task_ip(two)) == b"hello back"
    assert esp_count(frames) == 4
    assert udp_ports(frames) == set()
    assert not any(b"hello" in frame for frame in frames)


@pytest.mark.kernel
def test_plaintext_is_rejected_on_both_underlays(lab: Lab) -> None:
    """XFRM and the firewall each block plaintext alone. As a control, it passes without both."""
    with connected(lab) as (one, two, (_, receiver)):
        forged = spoofed(one, two, PORT, vxlan_datagram(task_ip(one), task_ip(two)))
        guard = two.datapath._guard
        assert guard is not None

        def attack() -> bool:
            lab.replay(forged, two)
            return not silent(receiver)

        two.run(guard.remove())
        assert not attack()
        assert two.run(two.datapath.counters())["XfrmInTmplMismatch"] == 1
        two.run(guard.install())
        netlink = two.xfrm()
        netlink.execute(*(xfrm.delete_policy(each) for each in xfrm.list_policies(netlink)))
        assert not attack()
        two.run(guard.remove())
        assert attack()
        netlink.close()


@pytest.mark.kernel
def test_esp_in_udp_is_used_when_one_side_requests_it(lab: Lab) -> None:
    """The UDP port stays open across worker restarts, and closes when no network needs it."""

    def only_first(wanted: Desired) -> Desired:
        (network,) = wanted.networks
        peers = tuple(replace(each, encap=each.node_index == 1) for each in network.peers)
        return replace(wanted, encap=wanted.node_index == 1, networks=(replace(network, peers=peers),))

    with connected(lab, only_first) as (one, two, sockets), lab.capture(one) as frames:
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        assert esp_count(frames) == 0
        os.kill(two.datapath._writer._encapsulation._child, signal.SIGKILL)
        two.run(two.datapath.reconcile())
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        one.run(one.datapath.close())
        two.run(two.datapath.close())
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        for host, other in ((one, two), (two, one)):
            host.datapath = host.new_datapath()
            host.start()
            assert host.apply(only_first(desired(host, other))).networks[NETWORK].installed == (1,)
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        two.apply(desired(two))
        with two.here(lambda: socket.socket(family_of(two.address), socket.SOCK_DGRAM)) as other_socket:
            other_socket.bind((two.address, ESP_IN_UDP_PORT))
    if lab.ip_version == 4:
        assert udp_ports(frames) == {ESP_IN_UDP_PORT}
    assert not any(b"hello" in frame for frame in frames)


@pytest.mark.kernel
def test_esp_in_udp_works_through_nat(tmp_path: Path) -> None:
    """The first host knows the second only by its translated address."""
    outside = "10.133.9.2"

    def translated(wanted: Desired) -> Desired:
        (network,) = wanted.networks
        peers = tuple(replace(p, address=outside) if p.node_index == 2 else p for p in network.peers)
        return in_udp(replace(wanted, networks=(replace(network, peers=peers),)))

    with closing(Lab(tmp_path)) as lab, connected(lab, translated) as (one, two, sockets):
        run(one, f"ip route add {outside} via {two.address}")
        port = f"-p udp --dport {ESP_IN_UDP_PORT}"
        run(two, f"iptables-legacy -t nat -A POSTROUTING {port} -j SNAT --to {outside}")
        run(two, f"iptables-legacy -t nat -A PREROUTING {port} -d {outside} -j DNAT --to {two.address}")
        with lab.capture(one) as frames:
            assert exchange(*sockets, task_ip(two)) == b"hello back"
    assert udp_ports(frames) == {ESP_IN_UDP_PORT}
    ends = {socket.inet_ntoa(frame[at : at + 4]) for frame in frames for at in (26, 30) if frame[23] == 17}
    assert ends == {one.address, outside}


def run(host: Host, command: str) -> None:
    host.here(lambda: subprocess.run(command.split(), check=True))


def test_esp_in_udp_holder_leaves_the_workers_cgroup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.worker.system.lasting_processes._ROOT", tmp_path)
    (tmp_path / "cgroup.controllers").touch()
    with closing(Encapsulation(tmp_path / "pipes", offload=False)) as encapsulation:
        encapsulation.open("127.7.7.8")
        pid = (tmp_path / "swarmnet/shims/cgroup.procs").read_text()
        eventually(Path("/proc", pid, "cmdline").read_text, "the holder's exec has finished")
        assert "holds ESP in UDP" in Path("/proc", pid, "cmdline").read_text()


def test_esp_in_udp_port_outlives_its_opener_and_is_released_on_close(tmp_path: Path) -> None:
    first, second = (
        Encapsulation(tmp_path / "pipes", offload=False),
        Encapsulation(tmp_path / "pipes", offload=False),
    )
    where = ("127.7.7.7", ESP_IN_UDP_PORT)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other_socket:
        first.open(where[0])
        holder = first._child
        second.open(where[0])
        assert second._child == 0
        with pytest.raises(OSError, match="in use"):
            other_socket.bind(where)
        second.close()
        other_socket.bind(where)
    os.kill(holder, 0)
    first.close()
    with pytest.raises(ProcessLookupError):
        os.kill(holder, 0)


@pytest.mark.kernel
def test_network_reports_an_error_and_installs_no_key_if_its_udp_port_is_taken(lab: Lab) -> None:
    one = lab.host("w1")
    with one.here(lambda: socket.socket(family_of(one.address), socket.SOCK_DGRAM)) as taken:
        taken.bind((one.address, ESP_IN_UDP_PORT))
        report = one.apply(in_udp(desired(one)))
        assert f"UDP port {ESP_IN_UDP_PORT} of {one.address}" in report.networks[NETWORK].error
        assert report.networks[NETWORK].installed == ()
    assert one.apply(in_udp(desired(one))).networks[NETWORK].error == ""


@pytest.mark.kernel
@pytest.mark.parametrize("change", [unchanged, in_udp])
def test_largest_packets_pass_unfragmented(lab: Lab, change: Change) -> None:
    """They fill an underlay packet except for ESP padding. One byte more exceeds the task's MTU."""
    with connected(lab, change) as (one, two, (sender, receiver)):
        mtu = task_link_mtu(one)
        sender.setsockopt(socket.IPPROTO_IP, _MTU_DISCOVER, _DONT_FRAGMENT)
        with lab.capture(one) as frames:
            sender.sendto(bytes(mtu - 28), (task_ip(two), TASK_PORT))
            assert len(receiver.recv(1 << 16)) == mtu - 28
        assert 1500 - 3 <= max(len(frame) for frame in frames) - 14 <= 1500
        with pytest.raises(OSError, match="too long"):
            sender.sendto(bytes(mtu - 27), (task_ip(two), TASK_PORT))


def task_link_mtu(host: Host) -> int:
    path = host.datapath.sandbox_namespace(task_id(host))
    lab_namespaces = type(host.lab.namespaces)(path.parent)
    mtu = rt.list_links(lab_namespaces.netlink(path.name))["eth0"].mtu
    lab_namespaces.close()
    return mtu


@pytest.mark.kernel
def test_mtu_change_keeps_sockets_working(lab: Lab) -> None:
    with connected(lab) as (one, two, sockets):
        for host, other in ((one, two), (two, one)):
            (network,) = (wanted := desired(host, other)).networks
            assert host.apply(replace(wanted, networks=(replace(network, mtu=1300),))).sandboxes == {}
            assert task_link_mtu(host) == 1300
        assert exchange(*sockets, task_ip(two)) == b"hello back"


def test_dual_stack_network_with_a_second_subnet(lab: Lab) -> None:
    def dual(wanted: Desired) -> Desired:
        (network,) = wanted.networks
        # The second host's task is in the second subnet.
        (end,) = network.endpoints
        ip = str(end.ip) if end.node_id == "w1" else second_subnet_ip(str(end.ip))
        ends = (remote(ip, end.node_id),)
        subnets = ("10.0.1.0/24", "10.0.2.0/24", "fd00:1::/64")
        network = replace(network, subnets=subnets, endpoints=ends)
        (task,) = wanted.sandboxes
        (endpoint,) = task.endpoints
        own = endpoint.addresses[0].partition("/")[0]
        first = own if wanted.node_index == 1 else second_subnet_ip(own)
        endpoint = replace(endpoint, addresses=(f"{first}/24", f"{to_ipv6(first)}/64"), mac=mac_of(first))
        return replace(wanted, networks=(network,), sandboxes=(replace(task, endpoints=(endpoint,)),))

    with connected(lab, dual, encrypted=False, family=socket.AF_INET6) as (one, two, sockets):
        assert exchange(*sockets, to_ipv6(second_subnet_ip(task_ip(two)))) == b"hello back"
        assert one.run(one.datapath.reconcile()).sandboxes == {}
        assert exchange(*sockets, f"::ffff:{second_subnet_ip(task_ip(two))}") == b"hello back"


def to_ipv6(ip: str) -> str:
    return paired_ipv6(ip, IPv6Network("fd00:1::/64"))


def second_subnet_ip(ip: str) -> str:
    return ip.replace("10.0.1.", "10.0.2.")
