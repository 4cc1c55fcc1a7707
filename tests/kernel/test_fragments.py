"""A task cannot exhaust its host's IP reassembly memory, and its complete packets still pass."""

import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from tests.kernel.hosts import TASK_PORT, Host, Lab, task_id
from tests.kernel.test_published_ports import publishing
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import checksum
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink, family_of
from swarmnet.worker.network.overlay.namespaces import Namespaces

_FLOOD = 6000
_EXPERIMENTAL = 253
"""An experimental protocol number (RFC 3692), so that no real packet completes one of the fragments."""
_MORE = {4: 0x2000, 6: 1}
_LARGE = bytes(range(256)) * 200


@dataclass
class EgressPath:
    """The path from a task to its host's egress gateway address."""

    host: Host
    source: str
    gateway: str

    def socket(self, family: int, kind: int, protocol: int = 0) -> socket.socket:
        path = self.host.datapath.sandbox_namespace(task_id(self.host))
        with Namespaces(path.parent).entered(path.name):
            return socket.socket(family, kind, protocol)

    def fragment(self, number: int, length: int) -> bytes:
        """Return the first fragment of a packet."""
        version = ip_address(self.source).version
        ends = ip_address(self.source).packed + ip_address(self.gateway).packed
        body = struct.pack("!HHHH", 9, 9, 4000, 1).ljust(length, b"\0")
        if version == 6:
            header = struct.pack("!IHBB", 6 << 28, 8 + length, socket.IPPROTO_FRAGMENT, 64) + ends
            return header + struct.pack("!BxHI", socket.IPPROTO_UDP, _MORE[6], number) + body
        header = struct.pack("!BxHHHBBH", 0x45, 20 + length, number, _MORE[4], 64, _EXPERIMENTAL, 0) + ends
        return header[:10] + struct.pack("!H", checksum(header)) + header[12:] + body

    def flood_by_raw_socket(self, length: int) -> None:
        with self.socket(family_of(self.source), socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for number in range(1, _FLOOD):
                raw.sendto(self.fragment(number, length), (self.gateway, 0))

    def flood_by_packet_socket(self, length: int) -> None:
        underlay = self.host.here(lambda: Netlink(NETLINK_ROUTE))
        mac = bytes.fromhex(rt.list_links(underlay)[EGRESS].mac.replace(":", ""))
        underlay.close()
        to = ("eth1", 0x86DD if ":" in self.source else 0x0800, 0, 0, mac)
        with self.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as packets:
            for number in range(1, _FLOOD):
                packets.sendto(self.fragment(number, length), to)

    def reassembles(self, timeout_s: float = TIMEOUT_S) -> bool:
        """Report whether the host reassembles a large datagram sent from an ordinary socket."""
        with self.host.here(lambda: socket.socket(family_of(self.gateway), socket.SOCK_DGRAM)) as own:
            own.bind((self.gateway, TASK_PORT))
            own.settimeout(timeout_s)
            with self.socket(family_of(self.source), socket.SOCK_DGRAM) as task:
                task.sendto(_LARGE, (self.gateway, TASK_PORT))
            try:
                return own.recv(1 << 16) == _LARGE
            except TimeoutError:
                return False


@pytest.fixture(params=[4, 6])
def egress(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[EgressPath]:
    lab = Lab(tmp_path)
    try:
        host, other = lab.host("w1"), lab.bare("x")
        wanted = publishing(host, other)
        report = host.apply(replace(wanted, sandboxes=wanted.sandboxes[:1]))
        assert report.sandboxes == {}
        at = request.param == 6
        subnet = host.datapath._gateway.subnets[at].partition("/")[0]
        yield EgressPath(host, report.egress[task_id(host)][at], str(ip_address(subnet) + 1))
    finally:
        lab.close()


@pytest.mark.parametrize("flood", [EgressPath.flood_by_raw_socket, EgressPath.flood_by_packet_socket])
def test_incomplete_fragments_do_not_exhaust_reassembly_memory(egress: EgressPath, flood) -> None:
    for length in (8, 1200):
        flood(egress, length)
    assert egress.reassembles()
    assert egress.host.run(egress.host.datapath.quota_drops())["fragments", ""] > 0
    rules = egress.host.datapath._gateway.quotas["swarmnet-fragments"]
    assert not egress.host.run(rules.repair())
    egress.host.run(rules.remove())
    flood(egress, 1200)
    assert not egress.reassembles(0.2), "the control"


def refuse_in_nft(folder, monkeypatch, text):
    """Put an nft on the PATH that refuses the scripts with `text`. Return its path."""
    (folder := folder / "bin").mkdir()
    (nft := folder / "nft").write_text(
        f'#!/bin/sh\ns=$(cat)\ncase $s in *"{text}"*) exit 1;; esac\necho "$s" | {shutil.which("nft")} "$@"\n'
    )
    nft.chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=":")
    return nft


def rebuild_bridge(host):
    host.here(lambda: subprocess.run(["ip", "link", "delete", "sn-egress"], check=True))
    assert "NOT" not in str(host.run(host.datapath.reconcile()).repairs)


def assert_limited(egress):
    egress.flood_by_raw_socket(1200)
    assert egress.reassembles()
    assert egress.host.run(egress.host.datapath.quota_drops())["fragments", ""] > 0


def test_a_rebuilt_bridge_has_the_quota(egress: EgressPath) -> None:
    rebuild_bridge(egress.host)
    assert_limited(egress)


def test_a_kernel_without_ingress_hooks_has_the_quota(egress, tmp_path, monkeypatch):
    refuse_in_nft(tmp_path, monkeypatch, "hook ingress")
    rebuild_bridge(egress.host)
    assert_limited(egress)


def test_the_periodic_check_installs_a_quota_that_failed(egress, tmp_path, monkeypatch):
    nft = refuse_in_nft(tmp_path, monkeypatch, "@weighed")
    rebuild_bridge(egress.host)
    nft.unlink()
    egress.host.run(egress.host.datapath.reconcile())
    assert_limited(egress)


def test_kernel_generated_fragments_are_not_limited(egress: EgressPath) -> None:
    assert all(egress.reassembles() for _ in range(200))


def test_large_ping_from_a_raw_socket_is_answered(egress: EgressPath) -> None:
    is_ipv6 = ":" in egress.source
    protocol, request, reply = (socket.IPPROTO_ICMPV6, 128, 129) if is_ipv6 else (socket.IPPROTO_ICMP, 8, 0)
    echo = bytes([request]).ljust(4000, b"\0")
    with egress.socket(family_of(egress.source), socket.SOCK_RAW, protocol) as ping:
        ping.settimeout(TIMEOUT_S)
        ping.sendto(echo[:2] + struct.pack("!H", checksum(echo)) + echo[4:], (egress.gateway, 0))
        while len(answer := ping.recv(1 << 16)) < len(echo):  # skip neighbour discovery
            pass
    assert answer[-len(echo)] == reply
