"""Idle UDP flows through published ports, virtual IPs and egress stay tracked, on kernels with nftables.

The flows of the host's other programs expire after the host's own timeout.
"""

import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.kernel.hosts import TASK_PORT, Host, desired, task_id, task_ip
from tests.kernel.test_published_ports import add_ipv6, hosts, publishing, task_ipv6
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.nat import quotas
from swarmnet.core.network.nat.quotas import TIMEOUT_TABLE, conntrack_quota
from swarmnet.worker.network.netlink import conntrack_settings

__all__ = ["hosts"]

OWN_PORT, PORT, VIRTUAL = 7777, 5514, "10.0.1.200"
_TABLE = Path("/proc/thread-self/net/nf_conntrack")
_TIMES = ("nf_conntrack_udp_timeout", "nf_conntrack_udp_timeout_stream")


def shorten_udp_timeouts() -> None:
    """Set the current namespace's default UDP conntrack timeouts to one second."""
    for name in _TIMES:
        Path("/proc/sys/net/netfilter", name).write_text("1")


def tables() -> str:
    return subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=True).stdout


def run_in_sandbox(host: Host, work: Callable[[], Any]) -> Any:
    return host.run(host.datapath.run_in_sandbox(task_id(host), work))


def wait_for_default_expiry(host: Host, client: Host) -> None:
    """Start a flow to the host itself, and wait until its conntrack entry expires."""
    with host.underlay_socket(OWN_PORT) as own, client.underlay_socket(0) as asking:
        asking.sendto(b"?", (host.address, OWN_PORT))
        own.recv(1)
        eventually(lambda: f"dport={OWN_PORT}" not in host.here(_TABLE.read_text), every_s=0.05)


def send_request(client: socket.socket, where: tuple[str, int], server: socket.socket) -> Any:
    """Send a request, and return the source address that the server sees."""
    client.sendto(b"when?", where)
    question, source = server.recvfrom(100)
    assert question == b"when?"
    return source


def send_reply(client: socket.socket, server: socket.socket, source: Any) -> Any:
    """Send a reply, and return the source address that the client sees."""
    server.sendto(b"now", source)
    answer, sender = client.recvfrom(100)
    assert answer == b"now"
    return sender[:2]


def test_late_reply_passes_through_a_published_port(hosts: tuple[Host, Host, Host]) -> None:
    """This also holds over IPv6 and across a worker restart."""
    one, two, outside = hosts
    wanted = publishing(one, two, HostPort("udp", PORT, TASK_PORT))
    assert one.apply(wanted).unpublished == {}
    one.here(shorten_udp_timeouts)
    ours, theirs = add_ipv6(one), add_ipv6(outside)
    with ExitStack() as stack:
        server = stack.enter_context(one.task_socket(task_id(one), family=socket.AF_INET6))
        client = stack.enter_context(outside.underlay_socket(5353))
        client_v6 = stack.enter_context(
            outside.here(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        )
        client_v6.bind((theirs, 5353))
        client_v6.settimeout(TIMEOUT_S)
        near = stack.enter_context(one.underlay_socket(5353))
        places = ((client, one.address), (client_v6, ours), (near, one.address))
        flows = [(each, at, send_request(each, (at, PORT), server)) for each, at in places]
        one.restart()
        one.apply(wanted)
        wait_for_default_expiry(one, outside)
        for each, at, source in flows:
            assert send_reply(each, server, source) == (at, PORT)


def test_late_reply_passes_through_the_mesh(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    one.apply(publishing(one, two))
    mesh = MeshPort("udp", PORT, TASK_PORT, (task_ip(one), task_ipv6(one)))
    assert two.apply(publishing(two, one, HostPort("udp", PORT, PORT), mesh=(mesh,))).unpublished == {}
    two.here(shorten_udp_timeouts)
    run_in_sandbox(two, shorten_udp_timeouts)
    with one.task_socket(task_id(one)) as server, outside.underlay_socket(5353) as client:
        source = send_request(client, (two.address, PORT), server)
        wait_for_default_expiry(two, outside)
        assert send_reply(client, server, source) == (two.address, PORT)


def test_withdrawn_backend_still_answers_through_the_mesh(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts

    def publish(backend: str) -> None:
        mesh = MeshPort("udp", PORT, TASK_PORT, (backend,))
        two.apply(publishing(two, one, HostPort("udp", PORT, PORT), mesh=(mesh,)))

    one.apply(publishing(one, two))
    publish(task_ip(one))
    with one.task_socket(task_id(one)) as server, outside.underlay_socket(5353) as client:
        source = send_request(client, (two.address, PORT), server)
        publish(task_ip(one, 2))
        client.sendto(b"for the next backend", (two.address, PORT))
        assert send_reply(client, server, source) == (two.address, PORT)


def with_virtual(wanted: Desired, *targets: str) -> Desired:
    (network,), (task,) = wanted.networks, wanted.sandboxes
    network = replace(network, virtuals=(VirtualIp(VIRTUAL, targets),))
    return replace(wanted, networks=(network,), sandboxes=(replace(task, egress=True),))


def test_late_reply_passes_through_a_virtual_ip_and_egress(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    one.apply(with_virtual(desired(one, two, encrypted=False), task_ip(two)))
    two.apply(desired(two, one, encrypted=False))
    one.here(shorten_udp_timeouts)
    run_in_sandbox(one, shorten_udp_timeouts)
    with (
        one.task_socket(task_id(one)) as client,
        two.task_socket(task_id(two)) as server,
        outside.underlay_socket(9) as far,
    ):
        by_address = send_request(client, (VIRTUAL, TASK_PORT), server)
        from_host = send_request(client, (outside.address, 9), far)
        wait_for_default_expiry(one, outside)
        assert send_reply(client, server, by_address) == (VIRTUAL, TASK_PORT)
        assert send_reply(client, far, from_host) == (outside.address, 9)


def test_flow_started_by_a_replaced_task_reaches_its_successor(hosts: tuple[Host, Host, Host]) -> None:
    """The first task started the flow from its published port."""
    one, two, outside = hosts
    wanted = desired(one, two, encrypted=False, slots=2)
    first, second = (replace(each, egress=True) for each in wanted.sandboxes)
    port = HostPort("udp", TASK_PORT, TASK_PORT)
    one.apply(replace(wanted, sandboxes=(replace(first, host_ports=(port,)), second)))
    with one.task_socket(task_id(one, 1)) as before, outside.underlay_socket(5353) as client:
        assert send_reply(client, before, (outside.address, 5353)) == (one.address, TASK_PORT)
    one.apply(replace(wanted, sandboxes=(replace(second, host_ports=(port,)),)))
    with one.task_socket(task_id(one, 2)) as server, outside.underlay_socket(5353) as client:
        server.settimeout(2)
        send_request(client, (one.address, TASK_PORT), server)


def test_one_port_cannot_fill_the_table_with_long_lived_flows(
    hosts: tuple[Host, Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each client starts a new flow, as DNS clients do."""
    one, two, outside = hosts
    monkeypatch.setattr(conntrack_settings, "table_size", lambda: 1600)
    monkeypatch.setattr(quotas, "conntrack_quota", lambda subnets, _: conntrack_quota(subnets, 65536))
    ports = PORT, PORT + 1
    one.apply(publishing(one, two, *(HostPort("udp", port, TASK_PORT) for port in ports)))
    with one.task_socket(task_id(one)) as server:
        for port, clients in zip(ports, (100, 10), strict=True):
            for _ in range(clients):
                with outside.underlay_socket(0) as client:
                    send_request(client, (one.address, port), server)
        rows = one.here(_TABLE.read_text).splitlines()
        for port, lasting in zip(ports, (50, 10), strict=True):
            left_s = [int(row.split()[4]) for row in rows if f"dport={port} " in row]
            assert sum(each > 3600 for each in left_s) == lasting
        assert not one.run(one.datapath._repair_firewall()), "entries added by packets need no repair"
    assert TIMEOUT_TABLE in one.here(tables)
    one.run(one.datapath.remove_all())
    assert TIMEOUT_TABLE not in one.here(tables)
