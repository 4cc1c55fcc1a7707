"""Published ports on any kernel, in host mode and through the routing mesh."""

import asyncio
import errno
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv6Network
from pathlib import Path

import pytest
from tests.kernel.hosts import (
    PLAIN_PORT,
    TASK_PORT,
    Host,
    Lab,
    desired,
    esp_count,
    exchange,
    silent,
    task_id,
    task_ip,
    udp_ports,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.core.network.nat import quotas
from swarmnet.worker.network.netlink import conntrack, entries
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces

SUBNET_V6 = IPv6Network("fd00:1::/64")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host, Host]]:
    """Two workers and an external host."""
    lab = Lab(tmp_path)
    try:
        yield lab.host("w1"), lab.host("w2"), lab.bare("x")
    finally:
        lab.close()


def publishing_ipv4_only(wanted: Desired, *ports: HostPort) -> Desired:
    """Return the IPv4-only state `wanted` with its task publishing these ports."""
    (task,) = wanted.sandboxes
    return replace(wanted, sandboxes=(replace(task, egress=True, host_ports=ports),))


def publishing(
    host: Host, peer: Host, *ports: HostPort, mesh: tuple[MeshPort, ...] = (), encrypted: bool = False
) -> Desired:
    """Return a dual-stack network with a task on each host. The task on `host` publishes the ports."""
    wanted = desired(host, peer, encrypted=encrypted)
    (network,), (task,) = wanted.networks, wanted.sandboxes
    (endpoint,) = task.endpoints
    endpoint = replace(endpoint, addresses=(*endpoint.addresses, f"{task_ipv6(host)}/64"))
    return replace(
        wanted,
        networks=(replace(network, subnets=(*network.subnets, str(SUBNET_V6))),),
        sandboxes=(replace(task, endpoints=(endpoint,), egress=True, host_ports=ports, ports=mesh),),
    )


def task_ipv6(host: Host) -> str:
    return paired_ipv6(task_ip(host), SUBNET_V6)


def add_ipv6(host: Host) -> str:
    """Give the host an IPv6 underlay address in addition to its IPv4 address, and return it."""
    host.lab.namespaces.enable_ipv6(host.name, ["lo", "eth0"])
    own = host.lab.namespaces.netlink(host.name)
    address = f"fd00:133::{host.number}"
    own.execute(rt.new_address(rt.list_links(own)["eth0"].index, f"{address}/64"))
    return address


def serving(host: Host, port: int) -> socket.socket:
    """Return a dual-stack TCP listener in the host's task."""
    path = host.datapath.sandbox_namespace(task_id(host))

    def make() -> socket.socket:
        with Namespaces(path.parent).entered(path.name):
            return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)

    made = host.here(make)
    made.settimeout(5)
    return made


def reached_from(client: Host, address: str, port: int, server: socket.socket) -> str:
    """Connect the client to the address and port, and return the source address that the server sees."""
    with client.here(lambda: socket.create_connection((address, port), 5)):
        accepted, sender = server.accept()
        accepted.close()
    return str(sender[0]).removeprefix("::ffff:")


def test_host_port_forwards_to_its_task(hosts: tuple[Host, Host, Host]) -> None:
    """An external client keeps its source address. The host itself can use any of its addresses."""
    one, two, outside = hosts
    assert one.apply(publishing(one, two, HostPort("tcp", 8080, 80))).unpublished == {}
    with serving(one, 80) as server:
        assert reached_from(outside, one.address, 8080, server) == outside.address
        ours, theirs = add_ipv6(one), add_ipv6(outside)
        assert reached_from(outside, ours, 8080, server) == theirs
        for address in (one.address, "127.0.0.1", ours):
            reached_from(one, address, 8080, server)
        one.restart()
        assert one.apply(publishing(one, two, HostPort("tcp", 8081, 80))).unpublished == {}
        assert reached_from(outside, one.address, 8081, server) == outside.address
        with pytest.raises(ConnectionRefusedError):
            reached_from(outside, one.address, 8080, server)


@pytest.mark.parametrize("dual_stack", [True, False])
def test_port_is_published_only_on_its_host_addresses(
    hosts: tuple[Host, Host, Host], dual_stack: bool
) -> None:
    one, two, outside = hosts
    ipv6, _ = add_ipv6(one), add_ipv6(outside)
    clients = {"127.0.0.1": one, "::1": one, one.address: outside, ipv6: outside}
    expected = {
        "127.0.0.1": {"127.0.0.1"},
        one.address.rpartition(".")[0] + ".0/24": {one.address},
        "0.0.0.0": {"127.0.0.1", one.address},
        "::1": {"::1"},
        ipv6: {ipv6},
        "192.168.77.0/24": set(),
    }
    ports = [HostPort("tcp", number, 80, each) for number, each in enumerate(expected, 8080)]
    plain = publishing_ipv4_only(desired(one, two, encrypted=False), *ports)
    assert one.apply(publishing(one, two, *ports) if dual_stack else plain).unpublished == {}
    with serving(one, 80) as server:
        for port in ports:
            reached = set()
            for address, client in clients.items():
                with suppress(ConnectionRefusedError):
                    reached_from(client, address, port.number, server)
                    reached.add(address)
            assert reached == expected[port.host_ip], port.host_ip
    assert one.run(one.datapath.reconcile()).repairs == {}


def test_host_process_keeps_the_port_on_another_address(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    with one.here(lambda: socket.create_server(("127.0.0.53", 8080))) as private:
        private.settimeout(5)
        assert one.apply(publishing(one, two, HostPort("tcp", 8080, 80, one.address))).unpublished == {}
        with serving(one, 80) as server:
            reached_from(outside, one.address, 8080, server)
            reached_from(one, "127.0.0.53", 8080, private)
        assert one.apply(publishing(one, two, HostPort("tcp", 8080, 80, "127.0.0.0/8"))).unpublished != {}


def test_ipv4_only_task_is_reachable_over_ipv6(hosts: tuple[Host, Host, Host]) -> None:
    """This survives a worker restart. An IPv6 port that a host process listens on is not taken over."""
    one, two, outside = hosts
    ours, _ = add_ipv6(one), add_ipv6(outside)
    with closing(one.here(lambda: socket.create_server(("::", 8081), family=socket.AF_INET6))) as private:
        wanted = publishing_ipv4_only(
            desired(one, two, encrypted=False), HostPort("tcp", 8080, 80), HostPort("tcp", 8081, 80)
        )
        assert one.apply(wanted).unpublished == {}
        with serving(one, 80) as server:
            reached_from(outside, ours, 8080, server)
            one.restart()
            one.apply(wanted)
            reached_from(one, "::1", 8080, server)
            reached_from(outside, ours, 8081, private)
            one.apply(publishing_ipv4_only(desired(one, two, encrypted=False)))
            with pytest.raises(ConnectionRefusedError):
                reached_from(outside, ours, 8080, server)


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.kernel)])
def test_every_node_forwards_a_mesh_port_to_the_service(
    hosts: tuple[Host, Host, Host], encrypted: bool
) -> None:
    one, two, outside = hosts
    one.apply(publishing(one, two, encrypted=encrypted))
    mesh = MeshPort("tcp", 8080, 80, (task_ip(one), task_ipv6(one)))
    wanted = publishing(two, one, HostPort("tcp", 8080, 8080), mesh=(mesh,), encrypted=encrypted)
    assert two.apply(wanted).unpublished == {}
    theirs = add_ipv6(two)
    add_ipv6(outside)
    with serving(one, 80) as server, one.lab.capture(one) as frames:
        assert reached_from(outside, two.address, 8080, server) == task_ip(two)
        assert reached_from(two, "127.0.0.1", 8080, server) == task_ip(two)
        if not encrypted:  # the ESP kernel uses iptables for NAT, which handles only IPv4
            assert reached_from(outside, theirs, 8080, server) == task_ipv6(two)
    assert bool(esp_count(frames)) is encrypted
    assert udp_ports(frames) == (set() if encrypted else {PLAIN_PORT})


def test_tasks_cannot_reach_the_host_loopback(hosts: tuple[Host, Host, Host]) -> None:
    """The kernel would deliver a crafted frame. The port filter and the firewall each block it alone.

    The firewall rules are missing after every reload by other software.
    """
    one, two, _ = hosts
    assert one.apply(publishing(one, two, HostPort("udp", 8080, 80))).unpublished == {}
    path = one.datapath.sandbox_namespace(task_id(one))
    with closing(one.here(lambda: Netlink(NETLINK_ROUTE))) as underlay:
        gateway = rt.list_links(underlay)[EGRESS].mac
    (address,) = one.run(one.datapath.reconcile()).egress[task_id(one)][:1]
    packet = ipv4(address, "127.0.0.1", 17, udp(9, b"forged"))
    frame = entries.raw_mac(gateway) + entries.raw_mac(mac_of(address)) + b"\x08\x00" + packet
    with Namespaces(path.parent).entered(path.name):
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with wire, one.udp() as private:
        wire.bind(("eth1", 0))
        private.bind(("127.0.0.1", 9))

        def is_delivered_after(*command: str) -> bool:
            one.here(lambda: subprocess.run(command, check=True))
            wire.send(frame)
            return not silent(private)

        program = "tc", "qdisc", "del", "dev", path.name, "clsact"
        assert not is_delivered_after("true")
        assert not is_delivered_after("nft", "flush chain inet swarmnet-isolation input")
        one.run(one.datapath.reconcile())
        assert not is_delivered_after(*program)
        assert is_delivered_after("nft", "flush chain inet swarmnet-isolation input"), "the control"


def udp_round_trip(client: socket.socket, address: str, port: int, server: socket.socket) -> bool:
    """Report whether the client's datagram reaches the server and the reply comes from the same address."""
    text = os.urandom(8)
    client.sendto(text, (address, port))
    server.settimeout(0.3)
    with suppress(TimeoutError):
        while (got := server.recvfrom(100))[0] != text:
            pass  # left over from an earlier call
        server.sendto(*got)
        client.settimeout(2)
        while (back := client.recvfrom(100))[0] != text:
            pass
        return bool(back[1][:2] == (address, port))
    return False


def test_udp_flow_follows_the_published_port(hosts: tuple[Host, Host, Host]) -> None:
    """Local and external clients keep one source port, from before there is a task and as tasks change."""
    one, two, outside = hosts
    wanted = desired(one, two, encrypted=False, slots=2)
    tasks = [replace(each, egress=True) for each in wanted.sandboxes]
    port = HostPort("udp", 5514, TASK_PORT)
    one.apply(replace(wanted, sandboxes=tuple(tasks)))
    with (
        outside.underlay_socket(5353) as far,
        one.underlay_socket(5353) as near,
        one.task_socket(task_id(one, 1)) as first,
        one.task_socket(task_id(one, 2)) as second,
    ):
        servers = first, second
        for has_port in (None, 0, 1, None, 1, 0):
            now = [replace(t, host_ports=(port,) if at == has_port else ()) for at, t in enumerate(tasks)]
            assert one.apply(replace(wanted, sandboxes=tuple(now))).unpublished == {}
            for client in (far, near):
                delivered = [udp_round_trip(client, one.address, 5514, each) for each in servers]
                assert delivered == [at == has_port for at in range(2)]


@pytest.mark.parametrize("mode", ["host", "mesh"])
def test_changes_are_finished_only_once_udp_flows_have_moved(hosts, monkeypatch, mode) -> None:
    one, two, outside = hosts
    backend = one if mode == "host" else two
    two.apply(desired(two, one, encrypted=False))
    if mode == "host":
        before, after = (publishing(one, two, HostPort("udp", 5514, e)) for e in (TASK_PORT + 1, TASK_PORT))
    else:
        ports = (MeshPort("udp", 5514, TASK_PORT, (task_ip(two, slot),)) for slot in (2, 1))
        before, after = (publishing(one, two, HostPort("udp", 5514, 5514), mesh=(each,)) for each in ports)

    def refuse(*_, **__):
        raise OSError(errno.ENOBUFS, "no buffer space")

    one.apply(before)
    with outside.underlay_socket(5353) as client, backend.task_socket(task_id(backend)) as server:
        assert not udp_round_trip(client, one.address, 5514, server)
        with monkeypatch.context() as failing:
            failing.setattr(conntrack, "delete_udp", refuse)
            one.apply(after)
            assert not one.run(one.datapath.finish_changes())
        assert one.run(one.datapath.finish_changes())
        assert udp_round_trip(client, one.address, 5514, server)


@pytest.mark.parametrize("address", ["0.0.0.0", "127.0.0.1"])
def test_port_used_by_a_host_process_is_not_published(hosts: tuple[Host, Host, Host], address: str) -> None:
    """The port is published once it is free. A later listener gets no traffic, and this is reported."""
    one, two, outside = hosts
    wanted = publishing(one, two, HostPort("tcp", 8080, 80))
    with one.here(lambda: socket.create_server((address, 8080))):
        reason = "port 8080/tcp not published here: a host process is listening on it"
        assert one.apply(wanted).unpublished == {task_id(one): reason}
        report = one.run(one.datapath.reconcile())
        assert (report.repairs, report.conflicts, report.unpublished) == ({}, reason, {task_id(one): reason})
        assert one.run(one.datapath.reconcile()).conflicts == ""
    assert one.apply(wanted).unpublished == {}
    with serving(one, 80) as server, one.here(lambda: socket.create_server((address, 8080))):
        reached_from(outside, one.address, 8080, server)
        one.restart()
        assert one.apply(wanted).unpublished == {}
        reached_from(outside, one.address, 8080, server)
        assert (
            "the host process listening on it gets no traffic" in one.run(one.datapath.reconcile()).conflicts
        )


def test_port_is_published_soon_after_another_program_releases_it(hosts: tuple[Host, Host, Host]) -> None:
    """Docker's routing mesh has both a rule and a listener. No repair pass runs here."""
    one, two, _ = hosts
    rule = "iptables -t nat -{} PREROUTING -p tcp --dport 8080 -j DNAT --to-destination 172.31.0.2"
    wanted = publishing(one, two, HostPort("tcp", 8080, 80))
    one.datapath.on_port_retry = (due := asyncio.Event()).set
    one.here(lambda: subprocess.run(rule.format("A").split(), check=True))
    with one.here(lambda: socket.create_server(("0.0.0.0", 8080))):
        assert one.apply(wanted).unpublished
    one.here(lambda: subprocess.run(rule.format("D").split(), check=True))
    due.clear()
    one.run(asyncio.wait_for(due.wait(), TIMEOUT_S))
    assert one.apply(wanted).unpublished == {}


def test_port_redirected_by_a_foreign_rule_is_not_published(hosts: tuple[Host, Host, Host]) -> None:
    """No process listens on the port. Unprivileged servers and Kubernetes pods are reached this way."""
    one, two, outside = hosts
    rule = ["iptables", "-t", "nat", "-A", "PREROUTING", "-p", "tcp", "--dport", "80", "-j", "REDIRECT"]
    rule += ["--to-ports", "8080"]
    wanted = publishing(one, two, HostPort("tcp", 80, 80), HostPort("tcp", 81, 80))
    one.here(lambda: subprocess.run(rule, check=True))
    with one.here(lambda: socket.create_server(("0.0.0.0", 8080))) as private:
        private.settimeout(5)
        reason = "port 80/tcp not published here: a rule in this host's firewall forwards it elsewhere"
        for conflicts in (reason, ""):
            assert one.apply(wanted).unpublished == {task_id(one): reason}
            assert one.run(one.datapath.reconcile()).conflicts == conflicts
        assert reached_from(outside, one.address, 80, private) == outside.address
    with serving(one, 80) as server:
        assert reached_from(outside, one.address, 81, server) == outside.address
        one.here(lambda: subprocess.run([*(each.replace("-A", "-D") for each in rule)], check=True))
        one.run(one.datapath.reconcile())
        assert one.apply(wanted).unpublished == {}
        assert reached_from(outside, one.address, 80, server) == outside.address


def test_foreign_redirects_by_address_take_precedence(hosts: tuple[Host, Host, Host]) -> None:
    """An example is a Kubernetes virtual IP, which with IPVS is an address of the host."""
    one, two, outside = hosts
    virtual = "10.96.0.10"
    one.here(lambda: subprocess.run(["ip", "address", "add", f"{virtual}/32", "dev", "lo"], check=True))
    outside.here(lambda: subprocess.run(["ip", "route", "add", virtual, "via", one.address], check=True))
    rule = f"iptables -t nat -A PREROUTING -d {virtual} -p tcp --dport 8080 -j REDIRECT --to-ports 9090"
    one.here(lambda: subprocess.run(rule.split(), check=True))
    assert one.apply(publishing(one, two, HostPort("tcp", 8080, 80))).unpublished == {}
    with serving(one, 80) as server, one.here(lambda: socket.create_server(("0.0.0.0", 9090))) as private:
        private.settimeout(5)
        assert reached_from(outside, virtual, 8080, private) == outside.address
        assert reached_from(outside, one.address, 8080, server) == outside.address


def test_ipv6_only_host_server_keeps_its_port(hosts: tuple[Host, Host, Host]) -> None:
    """The port is published on IPv4, and also on IPv6 once the server has closed."""
    one, two, outside = hosts
    ours, theirs = add_ipv6(one), add_ipv6(outside)
    wanted = publishing(one, two, HostPort("tcp", 8080, 80))
    assert one.apply(publishing(one, two)).sandboxes == {}
    with serving(one, 80) as server:
        with closing(one.here(lambda: socket.create_server(("::", 8080), family=socket.AF_INET6))) as private:
            private.settimeout(5)
            assert one.apply(wanted).unpublished == {}
            assert reached_from(outside, one.address, 8080, server) == outside.address
            assert reached_from(outside, ours, 8080, private) == theirs
            conflict = one.run(one.datapath.reconcile()).conflicts
            assert conflict == "port 8080/tcp not published on IPv6 here: a host process is listening on it"
            assert one.apply(wanted).unpublished == {}
            assert one.run(one.datapath.reconcile()).conflicts == "", "reported only once"
        assert one.apply(wanted).unpublished == {}
        assert reached_from(outside, ours, 8080, server) == theirs
        one.apply(publishing_ipv4_only(desired(one, two, encrypted=False), HostPort("tcp", 8080, 80)))
        reached_from(outside, ours, 8080, server)  # through the worker's own socket, which is no conflict
        assert one.apply(wanted).unpublished == {}
        assert reached_from(outside, ours, 8080, server) == theirs


def test_outgoing_connection_does_not_block_publishing_its_source_port(
    hosts: tuple[Host, Host, Host],
) -> None:
    one, two, outside = hosts
    with outside.here(lambda: socket.create_server((outside.address, 9))):
        connected = one.here(lambda: socket.create_connection((outside.address, 9), 5, ("0.0.0.0", 8080)))
        with connected:
            assert one.apply(publishing(one, two, HostPort("tcp", 8080, 80))).unpublished == {}


def test_reserved_ports_are_not_published(hosts: tuple[Host, Host, Host]) -> None:
    """The mesh task has the ports of all services, so its other ports must keep working."""
    one, two, outside = hosts
    taken = HostPort("udp", PLAIN_PORT, PLAIN_PORT)
    refused = one.apply(publishing(one, two, taken)).unpublished
    assert refused == {task_id(one): "port 4789/udp not published here: it is reserved for VXLAN"}
    mesh = [MeshPort("udp", PLAIN_PORT, 9, (task_ip(two),)), MeshPort("tcp", 8080, 80, (task_ip(two),))]
    wanted = publishing(one, two, taken, HostPort("tcp", 8080, 8080), mesh=tuple(mesh))
    assert (one.apply(wanted).unpublished, two.apply(publishing(two, one)).unpublished) == ({}, {})
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        assert exchange(a, b, task_ip(two)) == b"hello back"
    with serving(two, 80) as server:
        reached_from(outside, one.address, 8080, server)


def test_published_port_is_withdrawn_when_gossip_moves_to_it(hosts: tuple[Host, Host, Host]) -> None:
    one, two, _ = hosts
    wanted = publishing(one, two, HostPort("udp", 7947, 53))
    assert one.apply(wanted).unpublished == {}
    refused = one.apply(replace(wanted, gossip_port=7947)).unpublished
    assert refused == {task_id(one): "port 7947/udp not published here: it is reserved for gossip"}


def test_change_of_ports_spares_a_tasks_flow_to_the_same_port_of_another_host(hosts) -> None:
    one, two, outside = hosts
    port = HostPort("udp", 5514, 514)
    one.apply(publishing(one, two, port))
    create = partial(socket.socket, type=socket.SOCK_DGRAM)
    with outside.here(create) as server, one.run(one.datapath.run_in_sandbox(task_id(one), create)) as client:
        server.bind(("", 5514))
        for each in server, client:
            each.settimeout(TIMEOUT_S)
        client.sendto(b"request", (outside.address, 5514))
        _, sender = server.recvfrom(99)
        one.apply(publishing(one, two, port, HostPort("tcp", 8080, 80)))
        server.sendto(b"reply", sender)
        assert client.recv(99) == b"reply"


HALF_CLOSED = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")
TIME_WAIT = HALF_CLOSED.with_name("nf_conntrack_tcp_timeout_time_wait")


@pytest.mark.parametrize("path", ["published", "loopback", "egress", "another program"])
def test_only_half_closed_connections_of_tasks_may_stay_idle(hosts, path) -> None:
    """The default conntrack timeout is one minute."""
    one, two, outside = hosts
    one.run(one.datapath.prepare(store=()))
    published = 8081 if path == "another program" else 8080
    assert one.apply(publishing(one, two, HostPort("tcp", published, 80))).unpublished == {}
    listen = partial(socket.create_server, ("", 8080))
    serve, place, address = {
        "published": (lambda: serving(one, 80), outside.here, one.address),
        "loopback": (lambda: serving(one, 80), one.here, "127.0.0.1"),
        "egress": (
            lambda: outside.here(listen),
            lambda work: one.run(one.datapath.run_in_sandbox(task_id(one), work)),
            outside.address,
        ),
        "another program": (lambda: one.here(listen), outside.here, one.address),
    }[path]
    with serve() as server:
        left = half_closed_s(one, server, place, address)
    assert left <= 60 if path == "another program" else left > 86400


def test_tasks_follow_a_change_of_the_hosts_tcp_timeout(hosts) -> None:
    one, two, outside = hosts
    one.apply(publishing(one, two, HostPort("tcp", 8080, 80)))
    one.here(lambda: HALF_CLOSED.with_name("nf_conntrack_tcp_timeout_established").write_text("7200"))
    assert one.run(one.datapath.reconcile()).repairs == {}
    with serving(one, 80) as server:
        assert 3600 < half_closed_s(one, server, outside.here, one.address) <= 7200


@pytest.mark.parametrize("end", ["leave", "upgrade"])
def test_kernel_without_timeout_policies_gets_the_sysctl_instead(hosts, monkeypatch, end) -> None:
    one, two, outside = hosts
    with monkeypatch.context() as patch:
        patch.setattr(quotas, "_UDP_TIMEOUT", "ct timeout unsupported")
        if end == "upgrade":  # only a worker that starts outside a swarm prepares
            one.run(one.datapath.prepare(store=()))
        one.apply(publishing(one, two, HostPort("tcp", 8080, 80)))
        one.here(lambda: HALF_CLOSED.write_text("60"))
        assert "close_wait restored" in one.run(one.datapath.reconcile()).repairs[""]
        with serving(one, 80) as server:
            assert half_closed_s(one, server, outside.here, one.address) > 86400
        assert one.here(TIME_WAIT.read_text) == "65\n"
    if end == "upgrade":
        one.restart()
        one.apply(publishing(one, two, HostPort("tcp", 8080, 80)))
    else:
        one.run(one.datapath.remove_all())
    assert (one.here(HALF_CLOSED.read_text), one.here(TIME_WAIT.read_text)) == ("60\n", "120\n")


@pytest.mark.parametrize("bridged", ["0", "1"], ids=["plain", "br_netfilter"])
def test_task_reaches_ports_published_on_its_own_host(hosts: tuple[Host, Host, Host], bridged: str) -> None:
    """This also works with br_netfilter, which Docker and Kubernetes enable."""
    one, two, _ = hosts
    one.here(lambda: Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text(bridged))
    wanted = desired(one, two, encrypted=False, slots=2)
    client, server = (replace(each, egress=True) for each in wanted.sandboxes)
    published = replace(server, host_ports=(HostPort("udp", 5514, TASK_PORT),))
    assert one.apply(replace(wanted, sandboxes=(client, published))).unpublished == {}
    with one.task_socket(task_id(one, 1)) as near, one.task_socket(task_id(one, 2)) as far:
        for _ in range(5):
            assert udp_round_trip(near, one.address, 5514, far)


def half_closed_s(host: Host, server, place, address) -> int:
    """Half-close a connection from `place` to port 8080, and return its conntrack timeout on the host."""
    with place(lambda: socket.create_connection((address, 8080), TIMEOUT_S)) as client:
        accepted, _ = server.accept()
        with accepted:
            client.shutdown(socket.SHUT_WR)
            assert accepted.recv(10) == b""
            accepted.send(b"x")  # acknowledges the FIN
            assert client.recv(10) == b"x"
            tracked = host.here(Path("/proc/thread-self/net/nf_conntrack").read_text)
    (row,) = (line.split() for line in tracked.splitlines() if "dport=8080" in line)
    assert row[5] == "CLOSE_WAIT"
    return int(row[4])


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("path", ["egress", "mesh"])
def test_finished_connection_frees_its_nat_port_soon_after_the_servers_time_wait(
    hosts, path, version
) -> None:
    """The client must also keep its port: see `quotas.TIME_WAIT_S`."""
    one, two, outside = hosts
    one.apply(publishing(one, two))
    mesh = MeshPort("tcp", 8080, 80, (task_ip(one), task_ipv6(one)))
    addresses = {each: each.address if version == 4 else add_ipv6(each) for each in (two, outside)}
    two.apply(publishing(two, one, HostPort("tcp", 8080, 8080), mesh=(mesh,)))

    def in_sandbox(work):
        return two.run(two.datapath.run_in_sandbox(task_id(two), work))

    if path == "mesh":
        server, client_side, nat, address = serving(one, 80), outside.here, in_sandbox, addresses[two]
    else:
        listen = partial(socket.create_server, ("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True)
        server, client_side, nat, address = outside.here(listen), in_sandbox, two.here, addresses[outside]
    with server, client_side(lambda: socket.create_connection((address, 8080), TIMEOUT_S)) as client:
        accepted, sender = server.accept()
        assert sender[1] == client.getsockname()[1]
        accepted.close()
        assert client.recv(1) == b""
        client.shutdown(socket.SHUT_WR)
        deadline = time.monotonic() + TIMEOUT_S
        while not (left := time_wait_timeouts(nat)):  # until the last ACK has passed
            assert time.monotonic() < deadline
    assert 30 < left[0] <= 65


def time_wait_timeouts(place) -> list[int]:
    """Return the conntrack timeouts of the finished connections to port 8080 in a namespace."""
    tracked = place(Path("/proc/thread-self/net/nf_conntrack").read_text).splitlines()
    return [int(each.split()[4]) for each in tracked if "dport=8080" in each and "TIME_WAIT" in each]
