"""A task that sends to unassigned addresses uses only a few entries of the kernel's neighbour table."""

import socket
import struct
import subprocess
import time
from contextlib import closing, suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from structlog.testing import capture_logs
from tests.attack.packets import ICMPV6, ethernet, ip_packet, raw_mac
from tests.attack.packets import IPV6 as IPV6_FRAME
from tests.kernel.hosts import TASK_PORT, Host, Lab, desired, exchange, task_id, task_ip
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox, ForeignNamespace
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay import links
from swarmnet.worker.network.overlay.namespaces import Namespaces

_ADDRESSES = 1000
_SEND_BUFFER = 32
"""SO_SNDBUFFORCE of asm-generic/socket.h."""
IPV6 = ip_network("fd00:1::/64")


def with_ipv6(wanted: Desired) -> Desired:
    """Return `wanted` with IPv6 added to its network and tasks."""
    (network,) = wanted.networks
    return replace(
        wanted,
        networks=(replace(network, subnets=(*network.subnets, str(IPV6))),),
        sandboxes=tuple(_with_ipv6(task) for task in wanted.sandboxes),
    )


def _with_ipv6(task: DesiredSandbox) -> DesiredSandbox:
    (attachment,) = task.endpoints
    ipv4 = attachment.addresses[0].partition("/")[0]
    both = (*attachment.addresses, f"{paired_ipv6(ipv4, IPV6)}/{IPV6.prefixlen}")
    return replace(task, endpoints=(replace(attachment, addresses=both),))


def neighbours(host: Host, slot: int = 1) -> int:
    """Return the number of neighbour entries in the task's namespace."""

    def count() -> int:
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            return len(entries.list_arp(netlink))

    return host.run(host.datapath.run_in_sandbox(task_id(host, slot), count))


def send_to_unassigned(task: socket.socket, first: str) -> None:
    """Send to many unassigned addresses, with a send buffer that holds all packets awaiting resolution."""
    task.setsockopt(socket.SOL_SOCKET, _SEND_BUFFER, 1 << 24)
    for number in range(_ADDRESSES):
        with suppress(OSError):  # no route, or rejected by the firewall
            task.sendto(b"hello", (str(ip_address(first) + number), TASK_PORT))


@pytest.mark.parametrize("bounded", [True, False])
def test_ipv6_neighbours_are_bounded(lab: Lab, monkeypatch: pytest.MonkeyPatch, bounded: bool) -> None:
    """The control uses the kernel's default subnet route."""
    if not bounded:
        monkeypatch.setattr(links, "neighbour_subnets", lambda *_: ())
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        wanted = with_ipv6(desired(host, other, encrypted=False))
        assert host.apply(wanted).sandboxes == {}
        host.restart()
        with capture_logs() as logs:
            assert host.apply(wanted).sandboxes == {}
        assert [each for each in logs if each["event"] == "data path programmed"] == []
    sockets = [each.task_socket(task_id(each), family=socket.AF_INET6) for each in (one, two)]
    assert exchange(*sockets, paired_ipv6(task_ip(two), IPV6)) == b"hello back"
    send_to_unassigned(sockets[0], "fd00:1::100:0:1")
    assert (neighbours(one) < _ADDRESSES / 10) is bounded
    for each in sockets:
        each.close()


def test_ipv6_neighbours_of_a_container_are_bounded(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """A container may have other routes, so it keeps the kernel's route and gets a quota, here of 50."""
    monkeypatch.setattr("swarmnet.worker.network.overlay.neighbours.table_size", lambda _: 4 * 50)
    host = lab.host("w1")
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout is not None
        container.stdout.readline()
        wanted = with_ipv6(desired(host, encrypted=False))
        sandbox = replace(wanted.sandboxes[0], foreign=ForeignNamespace(f"/proc/{container.pid}/ns/net"))
        assert host.apply(replace(wanted, sandboxes=(sandbox,))).sandboxes == {}
        with host.task_socket(task_id(host), family=socket.AF_INET6) as task:
            send_to_unassigned(task, "fd00:1::100:0:1")
        assert 0 < neighbours(host) < _ADDRESSES / 2


def solicitation(source: str, one: str, other: str) -> bytes:
    """Return a neighbour solicitation from IPv6 address `source`, between two tasks given by IPv4 address."""
    target = paired_ipv6(other, IPV6)
    body = struct.pack("!BBHI", 135, 0, 0, 0) + ip_address(target).packed + b"\1\1" + raw_mac(mac_of(one))
    packet = ip_packet(source, target, ICMPV6, body, hops=255)
    return ethernet(mac_of(other), mac_of(one), IPV6_FRAME, packet)


def test_forged_solicitations_create_no_neighbour_entries(lab: Lab) -> None:
    """A task creates an entry for every neighbour that solicits it."""
    host = lab.host("w1")
    assert host.apply(with_ipv6(desired(host, encrypted=False, slots=2))).sandboxes == {}
    one, other = task_ip(host, 1), task_ip(host, 2)
    path = host.datapath.sandbox_namespace(task_id(host))
    with Namespaces(path.parent).entered(path.name):
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    own = paired_ipv6(one, IPV6)
    with wire:
        wire.bind(("eth0", 0))
        for number in range(1, _ADDRESSES):
            wire.send(solicitation(str(ip_address(own) + (number << 32)), one, other))
        wire.send(solicitation(own, one, other))
    until = time.monotonic() + TIMEOUT_S
    while not neighbours(host, 2):  # the earlier frames have then been processed too
        assert time.monotonic() < until
    assert neighbours(host, 2) < 10


def with_large_subnet(wanted: Desired) -> Desired:
    (network,), (task,) = wanted.networks, wanted.sandboxes
    (attachment,) = task.endpoints
    addresses = tuple(each.replace("/24", "/8") for each in attachment.addresses)
    return replace(
        wanted,
        networks=(replace(network, subnets=("10.0.0.0/8",)),),
        sandboxes=(replace(task, endpoints=(replace(attachment, addresses=addresses),)),),
    )


@pytest.mark.parametrize("bounded", [True, False])
def test_neighbours_in_a_large_subnet_are_bounded(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, bounded: bool
) -> None:
    """The task's quota is 50 neighbours here. The control has the default quota."""
    if bounded:
        monkeypatch.setattr("swarmnet.worker.network.overlay.neighbours.table_size", lambda _: 4 * 50)
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        assert host.apply(with_large_subnet(desired(host, other, encrypted=False))).sandboxes == {}
        assert host.run(host.datapath.reconcile()).repairs == {}
    with one.task_socket(task_id(one)) as asking, two.task_socket(task_id(two)) as other:
        assert exchange(asking, other, task_ip(two)) == b"hello back"
        send_to_unassigned(asking, "10.77.0.1")
        assert (neighbours(one) < _ADDRESSES / 2) is bounded
        until = time.monotonic() + TIMEOUT_S
        while bounded:  # sending works again once some entries have expired
            with suppress(PermissionError):
                assert exchange(asking, other, task_ip(two)) == b"hello back"
                break
            assert time.monotonic() < until
            time.sleep(0.1)
