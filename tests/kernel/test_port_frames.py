"""The port filter's verdicts on real frames, in both linear and non-linear socket buffers."""

import mmap
import socket
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import NETWORK, TASK_PORT, Host, Lab, desired, silent, task_id, task_ip
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.datapath.desired import Desired, network_name, sandbox_name
from swarmnet.core.network.datapath.egress import LOOPBACK, blocked_subnets
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.netlink import entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay import links
from swarmnet.worker.network.overlay.classifiers import Direction, filters
from swarmnet.worker.network.overlay.namespaces import Namespaces

_PACKET, _TX_RING = 263, 13
_DATA_AT, _SEND = 32, 1
"""The data offset and TP_STATUS_SEND_REQUEST of struct tpacket_hdr (linux/if_packet.h)."""
_DELETE_QDISC, _TAG = 37, 10


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    """A host with two tasks on one network, both with egress."""
    lab = Lab(tmp_path)
    try:
        made = lab.host("w1")
        assert made.apply(two_tasks_with_egress(made)).sandboxes == {}
        yield made
    finally:
        lab.close()


def two_tasks_with_egress(host: Host) -> Desired:
    wanted = desired(host, encrypted=False, slots=2)
    return replace(wanted, sandboxes=tuple(replace(each, egress=True) for each in wanted.sandboxes))


def send(host: Host, link: str, frame: bytes, *, in_pieces: bool) -> None:
    """Send a frame from the first task. `in_pieces` uses a TX ring, which leaves only 14 bytes linear."""
    path = host.datapath.sandbox_namespace(task_id(host))
    with Namespaces(path.parent).entered(path.name):
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with wire:
        wire.bind((link, 0))
        if not in_pieces:
            wire.send(frame)
            return
        size = mmap.PAGESIZE
        wire.setsockopt(_PACKET, _TX_RING, struct.pack("=IIII", size, 1, size, 1))
        with mmap.mmap(wire.fileno(), size) as ring:
            ring[_DATA_AT : _DATA_AT + len(frame)] = frame
            ring[:12] = struct.pack("=QI", _SEND, len(frame))
            wire.send(b"")


def datagram(source: str, to: str, mac: str, *, port: int = TASK_PORT) -> bytes:
    macs = entries.raw_mac(mac) + entries.raw_mac(mac_of(source))
    return macs + b"\x08\x00" + ipv4(source, to, 17, udp(port, b"x" * 60))


@pytest.mark.parametrize("in_pieces", [False, True], ids=["whole", "in pieces"])
def test_task_cannot_spoof_its_source_ip_on_the_overlay(host: Host, in_pieces: bool) -> None:
    path = host.datapath.sandbox_namespace(task_id(host)).with_name(network_name(NETWORK))
    setting = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
    with Namespaces(path.parent).entered(path.name), suppress(FileNotFoundError):
        setting.write_text("0")  # br_netfilter would linearize the IP header
    own, other = task_ip(host, 1), task_ip(host, 2)
    genuine = datagram(own, other, mac_of(other))
    forged = genuine[:6] + genuine[6:14] + ipv4("10.0.1.99", other, 17, udp(TASK_PORT, b"x" * 60))
    with host.task_socket(task_id(host, 2)) as victim:
        send(host, "eth0", forged, in_pieces=in_pieces)
        assert silent(victim)
        send(host, "eth0", genuine, in_pieces=in_pieces)
        assert victim.recv(100) == b"x" * 60


@pytest.mark.parametrize("in_pieces", [False, True], ids=["whole", "in pieces"])
def test_task_cannot_spoof_its_source_on_egress(host: Host, in_pieces: bool) -> None:
    """The frame has the matching MAC and IP address of another task."""
    own, other = (host.run(host.datapath.reconcile()).egress[task_id(host, slot)][0] for slot in (1, 2))
    gateway = own.rpartition(".")[0] + ".1"
    with host.udp() as server:
        server.bind((gateway, TASK_PORT))
        server.settimeout(TIMEOUT_S)
        send(host, "eth1", datagram(other, gateway, mac_of(gateway)), in_pieces=in_pieces)
        assert silent(server)
        send(host, "eth1", datagram(own, gateway, mac_of(gateway)), in_pieces=in_pieces)
        assert server.recvfrom(100)[1][0] == own


def test_upgrade_replaces_the_egress_port_filter(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Previous releases protected the host's loopback with the firewall alone."""
    with monkeypatch.context() as earlier:
        earlier.setattr(
            links,
            "blocked_subnets",
            lambda others: tuple(e for e in blocked_subnets(others) if e != LOOPBACK),
        )
        host.restart()
        assert host.apply(two_tasks_with_egress(host)).sandboxes == {}
    with closing(host.here(lambda: Netlink(NETLINK_ROUTE))) as underlay:
        index = rt.list_links(underlay)[sandbox_name(task_id(host))].index
        (before,) = filters(underlay, index, Direction.IN)
        host.restart()
        with capture_logs() as logs:
            assert host.apply(two_tasks_with_egress(host)).sandboxes == {}
        assert [each for each in logs if each["event"] == "data path programmed"] == []
        (now,) = filters(underlay, index, Direction.IN)
    assert bytes(now[_TAG]) != bytes(before[_TAG])
