"""The data path within a host's own network: source routing, the VXLAN port, egress NAT and its quotas."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest
from tests.kernel.hosts import TASK_PORT, Host, Lab, exchange, silent, task_id, task_ip
from tests.kernel.test_egress import egress_address, with_egress
from tests.kernel.test_firewall import run
from tests.kernel.test_neighbour_quota import send_to_unassigned, with_large_subnet
from tests.kernel.test_published_ports import add_ipv6, publishing
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.nat import quotas
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.netlink import conntrack_settings

_TRACKED = Path("/proc/thread-self/net/nf_conntrack")
_BACKENDS = pytest.mark.parametrize("backend", ["nftables", "iptables", "iptables-legacy"])


def use_backend(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Make workers install the rule sets that usually go beside the host's own in this back end."""

    async def install(_, rules):
        made = firewall.Nftables(rules) if name == "nftables" else firewall.Iptables(rules, name)
        await made.install()
        return made

    monkeypatch.setattr(firewall, "install_beside", install)


def send_from_new_sockets(host: Host, to: Host, ports: range) -> None:
    def send() -> None:
        for port in ports:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
                flow.bind(("", port))
                flow.sendto(b"?", (to.address, 8125))

    host.run(host.datapath.run_in_sandbox(task_id(host), send))


def drops(host: Host) -> dict[str, int]:
    return {quota: count for (quota, _), count in host.run(host.datapath.quota_drops()).items() if count}


def tracked(host: Host) -> list[int]:
    """Return the seconds left to each flow of `send_from_new_sockets`."""
    return [int(row.split()[4]) for row in host.here(_TRACKED.read_text).splitlines() if "dport=8125 " in row]


@_BACKENDS
def test_replies_follow_source_routing(lab: Lab, monkeypatch: pytest.MonkeyPatch, backend: str) -> None:
    """Only the table of the address that was asked has a route to the client."""
    host, outside = lab.host("w1"), lab.bare("x")
    use_backend(monkeypatch, backend)
    wanted = publishing(host, outside, HostPort("udp", 5514, TASK_PORT))
    host.apply(wanted)
    cases = (
        ("-4", socket.AF_INET, host.address, outside.address, "198.51.100.9"),
        ("-6", socket.AF_INET6, add_ipv6(host), add_ipv6(outside), "2001:db8::9"),
    )
    run(host, "sh", "-c", "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done")
    for each in (host, outside):  # neighbour discovery for another link's source address needs one
        run(each, "ip", "address", "add", f"fe80::{each.number}/64", "dev", "eth0", "nodad")
    for flag, _, own, router, far in cases:
        run(outside, "ip", flag, "address", "add", far, "dev", "lo")
        run(host, "ip", flag, "route", "add", "default", "via", router, "table", "1000")
        run(host, "ip", flag, "rule", "add", "from", own, "lookup", "1000")

    def rules() -> str:
        return run(host, "ip", "-4", "rule") + run(host, "ip", "-6", "rule")

    original = rules()
    host.run(host.datapath.reconcile())
    copied = rules()
    host.restart()
    host.apply(wanted)
    assert (host.run(host.datapath.reconcile()).repairs, rules()) == ({}, copied)
    with host.task_socket(task_id(host), family=socket.AF_INET6) as server:
        for _, family, own, _, far in cases:
            for place, source in ((outside, far), (host, own)):
                with place.here(lambda family=family: socket.socket(family, socket.SOCK_DGRAM)) as client:
                    client.settimeout(TIMEOUT_S)
                    client.bind((source, 0))
                    client.sendto(b"hello", (own, 5514))
                    server.sendto(*server.recvfrom(100))
                    assert client.recv(100) == b"hello"
    host.run(host.datapath.remove_all())
    assert rules() == original


def test_chosen_vxlan_port_carries_traffic_and_is_closed_to_tasks(lab: Lab) -> None:
    def moved(wanted: Desired) -> Desired:
        return replace(wanted, vxlan_port=7789, networks=(replace(wanted.networks[0], port=7789),))

    one, two, outside = lab.host("w1"), lab.host("w2"), lab.bare("x")
    for host, other in ((one, two), (two, one)):
        host.run(host.datapath.prepare(store=()))
        assert host.apply(moved(with_egress(host, other))).sandboxes == {}
    assert one.run(one.datapath.reconcile()).repairs == {}
    one.restart()
    one.run(one.datapath.prepare(store=()))
    assert "dport 7789 drop" in run(one, "nft", "list", "table", "inet", "swarmnet-isolation")
    with one.task_socket(task_id(one)) as near, two.task_socket(task_id(two)) as far:
        assert exchange(near, far, task_ip(two)) == b"hello back"
        run(one, "nft", "flush", "chain", "inet", "swarmnet-isolation", "forward")
        run(one, "iptables", "-F", "FORWARD")
        for port, closed in ((7790, False), (7789, True), (4789, True)):
            with outside.underlay_socket(port) as server:
                near.sendto(b"hello", (outside.address, port))
                assert silent(server) is closed


def test_closing_an_expired_connection_shows_no_private_address(lab: Lab) -> None:
    host, outside = lab.host("w1"), lab.bare("x")
    host.apply(with_egress(host))
    private = socket.inet_aton(egress_address(host))
    host.here(lambda: Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established").write_text("0"))
    with (
        outside.here(lambda: socket.create_server((outside.address, 80))),
        outside.underlay_socket(9) as server,
        host.task_socket(task_id(host)) as later,
        lab.capture(host) as frames,
    ):
        with host.task_socket(task_id(host), kind=socket.SOCK_STREAM) as client:
            client.connect((outside.address, 80))
        later.sendto(b"done", (outside.address, 9))
        server.recv(9)
    assert {each[26:30] for each in frames} & {private, socket.inet_aton(host.address)} == {
        socket.inet_aton(host.address)
    }


def test_udp_timeouts_shrink_as_a_quota_fills(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """The quota is 16,128 flows. Flows are counted by sampling, so the bounds are wide."""
    monkeypatch.setattr(conntrack_settings, "table_size", lambda: 1 << 20)
    host, outside = lab.host("w1"), lab.bare("x")
    host.apply(with_egress(host))
    with outside.underlay_socket(8125):
        send_from_new_sockets(host, outside, range(30_000, 44_000))
    left_s = tracked(host)
    assert 1500 < sum(each > 3600 for each in left_s) < 7000
    assert sum(each > 5 for each in left_s) < 12_000


@_BACKENDS
def test_conntrack_quota_counts_its_drops(lab: Lab, monkeypatch: pytest.MonkeyPatch, backend: str) -> None:
    host, outside = lab.host("w1"), lab.bare("x")
    use_backend(monkeypatch, backend)
    quota = quotas.conntrack_quota
    monkeypatch.setattr(quotas, "conntrack_quota", lambda subnets, _: quota(subnets, 256))
    host.apply(with_egress(host))
    assert drops(host) == {}
    send_from_new_sockets(host, outside, range(30_000, 31_500))
    assert drops(host) == {"conntrack": 1500 - len(tracked(host))}


def test_other_quotas_count_their_drops(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.worker.network.overlay.neighbours.table_size", lambda _: 4 * 50)
    host, outside = lab.host("w1"), lab.bare("x")
    host.apply(with_egress(host, slots=1))
    send_from_new_sockets(host, outside, range(600, 800))
    assert drops(host) == {"nat-ports": 200 - len(tracked(host))}
    host.apply(with_large_subnet(with_egress(host, slots=1)))
    with host.task_socket(task_id(host)) as task:
        send_to_unassigned(task, "10.77.0.1")
    assert drops(host)["neighbours"] == 950
    assert host.run(host.datapath.reconcile()).repairs == {}
