"""One task cannot exhaust the conntrack table or NAT ports that it shares with its host's other tasks."""

import socket
import struct
from dataclasses import replace
from pathlib import Path

import pytest
from tests.kernel.hosts import PLAIN_PORT, TASK_PORT, Lab, desired, task_id, task_ip, udp_ports

from swarmnet.core.network.nat import quotas
from swarmnet.core.network.nat.quotas import nat_port_quota
from swarmnet.worker.network.netlink import conntrack_settings
from swarmnet.worker.network.netlink.rtnetlink import SOURCE_PORTS
from swarmnet.worker.network.overlay.namespaces import Namespaces

_FLOWS = 1000
_TRACKED = Path("/proc/sys/net/netfilter/nf_conntrack_count")


def test_overlay_flows_use_few_host_conntrack_entries(tmp_path: Path) -> None:
    """The host tracks each VXLAN source port as a separate connection."""
    lab = Lab(tmp_path)
    try:
        one, two = lab.host("w1"), lab.host("w2")
        for host, other in ((one, two), (two, one)):
            assert host.apply(desired(host, other, encrypted=False)).sandboxes == {}
        namespace = one.datapath.sandbox_namespace(task_id(one))

        def send() -> None:
            with Namespaces(namespace.parent).entered(namespace.name):
                for port in range(10_000, 10_000 + _FLOWS):
                    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
                        flow.bind(("", port))
                        flow.sendto(b"hello", (task_ip(two), TASK_PORT))

        with lab.capture(one) as frames:
            one.here(send)
        sent = [each for each in frames if PLAIN_PORT in udp_ports([each])]
        used = {struct.unpack_from("!H", each, 34)[0] for each in sent}
        assert len(sent) >= _FLOWS
        assert len(used) > 100
        assert SOURCE_PORTS[0] <= min(used) <= max(used) <= SOURCE_PORTS[1]
    finally:
        lab.close()


@pytest.mark.parametrize("bounded", [True, False])
def test_egress_flows_cannot_fill_the_conntrack_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bounded: bool
) -> None:
    """The task's quota is about 500 flows here. The control has the default quota."""
    if bounded:
        monkeypatch.setattr(conntrack_settings, "table_size", lambda: 4 * 500)
    lab = Lab(tmp_path)
    try:
        host, outside = lab.host("w1"), lab.bare("x")
        wanted = desired(host, outside, encrypted=False)
        assert (
            host.apply(replace(wanted, sandboxes=(replace(wanted.sandboxes[0], egress=True),))).sandboxes
            == {}
        )
        with host.task_socket(task_id(host)) as task:
            for port in range(10_000, 10_000 + 4 * _FLOWS):
                task.sendto(b"hello", (outside.address, port))
        assert (host.here(lambda: int(_TRACKED.read_text())) < 2 * _FLOWS) is bounded
        assert not host.run(host.datapath._gateway.quotas["swarmnet-flows"].repair())
    finally:
        lab.close()


@pytest.mark.parametrize("protocol", [socket.IPPROTO_UDP, socket.IPPROTO_ICMP])
@pytest.mark.parametrize("bounded", [True, False])
def test_task_cannot_exhaust_nat_ports_to_one_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bounded: bool, protocol: int
) -> None:
    """The host has 2000 ports here, about 500 per task. The control has the default number.

    A ping uses its identifier in place of a port.
    """
    if bounded:
        monkeypatch.setattr(quotas, "nat_port_quota", lambda: nat_port_quota(2000))
    lab = Lab(tmp_path)
    try:
        host, outside = lab.host("w1"), lab.bare("x")
        wanted = desired(host, outside, encrypted=False, slots=2)
        tasks = tuple(replace(each, egress=True) for each in wanted.sandboxes)
        assert host.apply(replace(wanted, sandboxes=tasks)).sandboxes == {}
        one, two = (host.task_socket(task_id(host, slot)) for slot in (1, 2))
        with one, two:
            path = host.datapath.sandbox_namespace(task_id(host))
            with Namespaces(path.parent).entered(path.name):
                Path("/proc/sys/net/ipv4/ping_group_range").write_text("0 0")  # as in real tasks
                for port in range(10_000, 10_000 + 4 * _FLOWS):
                    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM, protocol) as flow:
                        flow.bind(("", port))
                        flow.sendto(b"\x08\0\0\0\0\0\0\0", (outside.address, 9))
            assert (host.here(lambda: int(_TRACKED.read_text())) < 2 * _FLOWS) is bounded
            for task, port in ((one, 10), (two, 9)):  # another port, and another task
                with outside.underlay_socket(port) as there:
                    task.sendto(b"hello", (outside.address, port))
                    assert there.recv(100) == b"hello"
        assert not host.run(host.datapath._gateway.quotas["swarmnet-port-shares"].repair())
    finally:
        lab.close()


@pytest.mark.parametrize("bounded", [True, False])
def test_task_cannot_exhaust_privileged_nat_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bounded: bool
) -> None:
    if not bounded:
        monkeypatch.setattr(quotas, "nat_port_quota", lambda: nat_port_quota(privileged_ports=1 << 20))
    lab = Lab(tmp_path)
    try:
        host, outside = lab.host("w1"), lab.bare("x")
        wanted = desired(host, outside, encrypted=False)
        assert (
            host.apply(replace(wanted, sandboxes=(replace(wanted.sandboxes[0], egress=True),))).sandboxes
            == {}
        )
        path = host.datapath.sandbox_namespace(task_id(host))
        with Namespaces(path.parent).entered(path.name):
            for port in range(600, 1024):
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
                    flow.bind(("", port))
                    flow.sendto(b"hello", (outside.address, 9))
        assert (host.here(lambda: int(_TRACKED.read_text())) < 212) is bounded
    finally:
        lab.close()


def test_tasks_do_not_all_compete_for_the_even_source_ports(lab: Lab) -> None:
    host, outside = lab.host("w1"), lab.bare("x")
    wanted = desired(host, outside, encrypted=False, slots=2)
    host.apply(replace(wanted, sandboxes=tuple(replace(each, egress=True) for each in wanted.sandboxes)))
    ports = []
    with outside.here(lambda: socket.create_server(("", 80))):
        for slot in (1, 2):
            with host.run(host.datapath.run_in_sandbox(task_id(host, slot), socket.socket)) as client:
                client.connect((outside.address, 80))
                ports.append(client.getsockname()[1])
    assert {each % 2 for each in ports} == {0, 1}
