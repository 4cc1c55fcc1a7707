"""UDP through published ports, services' addresses and tasks' way out may be silent, on any kernel that has
nftables. What the host's other programs do is forgotten when the host says so."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.kernel.hosts import TASK_PORT, Host, desired, task_id, task_ip
from tests.kernel.test_published_ports import add_ipv6, hosts, publishing, task_ipv6
from tests.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.firewall import quotas
from swarmnet.core.network.firewall.quotas import UDP_TIMEOUT_TABLE, conntrack_quota
from swarmnet.worker.network.netlink import conntrack

__all__ = ["hosts"]

OWN_PORT, PORT, VIRTUAL = 7777, 5514, "10.0.1.200"
_TABLE = Path("/proc/thread-self/net/nf_conntrack")
_TIMES = ("nf_conntrack_udp_timeout", "nf_conntrack_udp_timeout_stream")


def be_forgetful() -> None:
    """The namespace forgets UDP after a second, if nobody says otherwise."""
    for name in _TIMES:
        Path("/proc/sys/net/netfilter", name).write_text("1")


def tables() -> str:
    return subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=True).stdout


def run_in_sandbox(host: Host, work: Callable[[], Any]) -> Any:
    return host.run(host.datapath.run_in_sandbox(task_id(host), work))


def forget_others(host: Host, client: Host) -> None:
    """Returns when the host has forgotten a flow to itself that begins now."""
    with host.underlay_socket(OWN_PORT) as own, client.underlay_socket(0) as asking:
        asking.sendto(b"?", (host.address, OWN_PORT))
        own.recv(1)
        until = time.monotonic() + TIMEOUT_S
        while f"dport={OWN_PORT}" in host.here(_TABLE.read_text):
            assert time.monotonic() < until
            time.sleep(0.05)


def asked(client: socket.socket, where: tuple[str, int], server: socket.socket) -> Any:
    """Who the server sees asking."""
    client.sendto(b"when?", where)
    question, asker = server.recvfrom(100)
    assert question == b"when?"
    return asker


def late_answer(client: socket.socket, server: socket.socket, asker: Any) -> Any:
    """From where the answer comes."""
    server.sendto(b"now", asker)
    answer, sender = client.recvfrom(100)
    assert answer == b"now"
    return sender[:2]


def test_a_published_port_answers_late(hosts: tuple[Host, Host, Host]) -> None:
    """Also after the worker started again, and by IPv6."""
    one, two, outside = hosts
    wanted = publishing(one, two, HostPort("udp", PORT, TASK_PORT))
    assert one.apply(wanted).unpublished == {}
    one.here(be_forgetful)
    ours, theirs = add_ipv6(one), add_ipv6(outside)
    with ExitStack() as opened:
        server = opened.enter_context(one.task_socket(task_id(one), family=socket.AF_INET6))
        client = opened.enter_context(outside.underlay_socket(5353))
        client_v6 = opened.enter_context(
            outside.here(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        )
        client_v6.bind((theirs, 5353))
        client_v6.settimeout(TIMEOUT_S)
        near = opened.enter_context(one.underlay_socket(5353))
        places = ((client, one.address), (client_v6, ours), (near, one.address))
        flows = [(each, at, asked(each, (at, PORT), server)) for each, at in places]
        one.restart()
        one.apply(wanted)
        forget_others(one, outside)
        for each, at, asker in flows:
            assert late_answer(each, server, asker) == (at, PORT)


def test_the_mesh_answers_late(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    one.apply(publishing(one, two))
    mesh = MeshPort("udp", PORT, TASK_PORT, (task_ip(one), task_ipv6(one)))
    assert two.apply(publishing(two, one, HostPort("udp", PORT, PORT), mesh=(mesh,))).unpublished == {}
    two.here(be_forgetful)
    run_in_sandbox(two, be_forgetful)
    with one.task_socket(task_id(one)) as server, outside.underlay_socket(5353) as client:
        asker = asked(client, (two.address, PORT), server)
        forget_others(two, outside)
        assert late_answer(client, server, asker) == (two.address, PORT)


def with_virtual(wanted: Desired, *targets: str) -> Desired:
    (network,), (task,) = wanted.networks, wanted.sandboxes
    network = replace(network, virtuals=(VirtualIp(VIRTUAL, targets),))
    return replace(wanted, networks=(network,), sandboxes=(replace(task, egress=True),))


def test_a_services_address_and_the_outside_answer_late(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    one.apply(with_virtual(desired(one, two, encrypted=False), task_ip(two)))
    two.apply(desired(two, one, encrypted=False))
    one.here(be_forgetful)
    run_in_sandbox(one, be_forgetful)
    with (
        one.task_socket(task_id(one)) as client,
        two.task_socket(task_id(two)) as server,
        outside.underlay_socket(9) as far,
    ):
        by_address = asked(client, (VIRTUAL, TASK_PORT), server)
        from_host = asked(client, (outside.address, 9), far)
        forget_others(one, outside)
        assert late_answer(client, server, by_address) == (VIRTUAL, TASK_PORT)
        assert late_answer(client, far, from_host) == (outside.address, 9)


def test_who_was_spoken_to_first_reaches_the_next_task(hosts: tuple[Host, Host, Host]) -> None:
    """The task before began the flow, from the port that it publishes."""
    one, two, outside = hosts
    wanted = desired(one, two, encrypted=False, slots=2)
    first, second = (replace(each, egress=True) for each in wanted.sandboxes)
    port = HostPort("udp", TASK_PORT, TASK_PORT)
    one.apply(replace(wanted, sandboxes=(replace(first, host_ports=(port,)), second)))
    with one.task_socket(task_id(one, 1)) as before, outside.underlay_socket(5353) as client:
        assert late_answer(client, before, (outside.address, 5353)) == (one.address, TASK_PORT)
    one.apply(replace(wanted, sandboxes=(replace(second, host_ports=(port,)),)))
    with one.task_socket(task_id(one, 2)) as server, outside.underlay_socket(5353) as client:
        server.settimeout(2)
        asked(client, (one.address, TASK_PORT), server)


def test_one_port_leaves_room_for_others(
    hosts: tuple[Host, Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the host's table of connections: each client has a new flow, as those of name servers have."""
    one, two, outside = hosts
    monkeypatch.setattr(conntrack, "table_size", lambda: 1600)
    monkeypatch.setattr(quotas, "conntrack_quota", lambda subnets, _: conntrack_quota(subnets, 65536))
    ports = PORT, PORT + 1
    one.apply(publishing(one, two, *(HostPort("udp", port, TASK_PORT) for port in ports)))
    with one.task_socket(task_id(one)) as server:
        for port, clients in zip(ports, (100, 10), strict=True):
            for _ in range(clients):
                with outside.underlay_socket(0) as client:
                    asked(client, (one.address, port), server)
        rows = one.here(_TABLE.read_text).splitlines()
        for port, lasting in zip(ports, (50, 10), strict=True):
            left_s = [int(row.split()[4]) for row in rows if f"dport={port} " in row]
            assert sum(each > 3600 for each in left_s) == lasting
        assert not one.run(one.datapath._repair_firewall()), "what packets have added is no change"
    assert UDP_TIMEOUT_TABLE in one.here(tables)
    one.run(one.datapath.remove_all())
    assert UDP_TIMEOUT_TABLE not in one.here(tables)
