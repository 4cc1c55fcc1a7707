"""One published port cannot fill a conntrack table, and the worker names who does."""

import socket
import subprocess
from pathlib import Path

import pytest
from tests.kernel.hosts import Host, Lab, task_id, task_ip
from tests.kernel.test_published_ports import (
    add_ipv6,
    publishing,
    reached_from,
    serving,
    time_wait_timeouts,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort, MeshPort
from swarmnet.core.network.faults.conditions import kind_name
from swarmnet.core.network.firewall.conntrack_table import HOLD_S
from swarmnet.host.system import conntrack_size
from swarmnet.worker.network.datapath import fixed_tables
from swarmnet.worker.network.nat import conntrack_watch
from swarmnet.worker.network.nat.conntrack_watch import ConntrackWatch
from swarmnet.worker.network.netlink import conntrack_settings

_TCP_REPAIR = 19
"""With this option, closing a socket sends nothing, so its connection stays open to conntrack."""


def set_table_size(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Change what the worker takes for the limit. The kernel's own is shared with the whole machine."""
    for module in (conntrack_settings, fixed_tables, conntrack_watch):
        monkeypatch.setattr(module, "table_size", lambda: size)


def inside(host: Host):
    return lambda work: host.run(host.datapath.run_in_sandbox(task_id(host), work))


def refusals(host: Host) -> int:
    return host.run(host.datapath.quota_drops())["published-ports", ""]


def open_silently(address: str, ports: range) -> None:
    for port in ports:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as client:
            client.setblocking(False)
            client.bind(("", port))
            client.connect_ex((address, 8080))
            client.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)


@pytest.mark.parametrize("version", [4, 6])
def test_flooded_port_leaves_room_for_its_neighbours(lab: Lab, monkeypatch, version: int) -> None:
    set_table_size(monkeypatch, 640)
    one, two, outside = lab.host("w1"), lab.bare("w2"), lab.bare("x")
    address = one.address if version == 4 else add_ipv6(one)
    add_ipv6(outside)
    one.apply(publishing(one, two, HostPort("tcp", 8080, 80), HostPort("tcp", 8081, 81)))
    with serving(one, 80) as flooded, serving(one, 81) as neighbour:
        flooded.listen(4096)
        outside.here(lambda: open_silently(address, range(10_000, 13_000)))
        assert refusals(one) > 0
        assert one.here(lambda: conntrack_settings.read_sysctl("netfilter/nf_conntrack_count", 0)) < 2000
        reached_from(outside, address, 8081, neighbour)
    assert one.run(one.datapath.reconcile()).repairs == {}


@pytest.mark.parametrize("table", ["host", "mesh"])
def test_busy_port_is_served_and_its_finished_connections_expire_early(lab: Lab, monkeypatch, table) -> None:
    """The port may keep one or two finished connections a second here, and have about 250 open ones."""
    set_table_size(monkeypatch, 380)
    one, two, outside = lab.host("w1"), lab.host("w2"), lab.bare("x")
    one.apply(publishing(one, two))
    mesh = MeshPort("tcp", 8080, 80, (task_ip(one),))
    two.apply(publishing(two, one, HostPort("tcp", 8080, 8080), mesh=(mesh,)))
    place = two.here if table == "host" else inside(two)
    with serving(one, 80) as server:
        for _ in range(600):
            with outside.here(lambda: socket.create_connection((two.address, 8080), TIMEOUT_S)) as client:
                server.accept()[0].close()
                assert client.recv(1) == b""
    assert sum(each > 2 for each in time_wait_timeouts(place)) < 300
    assert refusals(two) == 0
    two.restart()
    two.apply(publishing(two, one, HostPort("tcp", 8080, 8080), mesh=(mesh,)))
    assert two.run(two.datapath.reconcile()).repairs == {}


def send_flows(address: str, port: int) -> None:
    for source in range(10_000, 10_900):
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as flow:
            flow.bind(("", source))
            flow.sendto(b"hello", (address, port))


@pytest.mark.parametrize(
    ("traffic", "user"),
    [
        ("host port", "published port 8080/udp"),
        ("host port by IPv6", "published port 8080/udp"),
        ("mesh", "published port 8080/udp"),
        ("egress", "service web"),
        ("overlay", "service web"),
        ("host", "other programs"),
    ],
)
def test_watch_names_the_largest_user_of_a_table(lab: Lab, monkeypatch, traffic: str, user: str) -> None:
    one, two, outside = lab.host("w1"), lab.bare("w2"), lab.bare("x")
    ipv6, _ = add_ipv6(one), add_ipv6(outside)
    mesh = (MeshPort("udp", 8080, 80, (task_ip(two),)),) if traffic == "mesh" else ()
    one.apply(publishing(one, two, HostPort("udp", 8080, 8080), mesh=mesh))
    set_table_size(monkeypatch, 1000)
    reports, refused = [], [0]
    services = {task_id(one): "web"}
    watch = ConntrackWatch(
        one.datapath.tracked_sandboxes, lambda: services, lambda: refused[0], reports.append
    )

    def conditions_at(now: float) -> list[tuple[str, str]]:
        one.run(watch.check(now))
        return [(kind_name(each), each.subject) for each in reports[-1]]

    assert conditions_at(0) == []
    if traffic == "overlay":  # a sandbox tracks nothing until it has a virtual IP
        track = "add table t; add chain t c { type filter hook output priority 0; ct state new counter; }"
        inside(one)(lambda: subprocess.run(["nft", track], check=True))
    place, address = {
        "host port": (outside.here, one.address),
        "host port by IPv6": (outside.here, ipv6),
        "mesh": (outside.here, one.address),
        "egress": (inside(one), outside.address),
        "overlay": (inside(one), task_ip(two)),
        "host": (one.here, outside.address),
    }[traffic]
    place(lambda: send_flows(address, 8080))
    assert conditions_at(1) == [("conntrack_nearly_full", user)]
    assert watch.usage.entries >= 900
    if traffic == "host port":
        refused[0] += 1
        assert conditions_at(2) == [("conntrack_full", user)]
    set_table_size(monkeypatch, 100_000)
    assert conditions_at(HOLD_S)
    assert conditions_at(HOLD_S + 2) == []


def test_quotas_follow_the_enlarged_table(lab: Lab, monkeypatch, tmp_path: Path) -> None:
    """Plain files stand for the sysctls."""
    monkeypatch.setattr(conntrack_size, "SYSCTL", tmp_path)
    limit, buckets = (tmp_path / f"net/netfilter/nf_conntrack_{each}" for each in ("max", "buckets"))
    limit.parent.mkdir(parents=True)
    limit.write_text("1024")
    buckets.write_text("4194304")
    monkeypatch.setattr(conntrack_settings, "table_size", lambda: int(limit.read_text()))
    one, two = lab.host("w1"), lab.bare("w2")
    one.apply(publishing(one, two))
    assert int(limit.read_text()) > 1024
    assert f"ct count over {int(limit.read_text()) // 4 // 64} " in ruleset(one)
    limit.write_text("4096000")
    one.run(one.datapath.reconcile())
    assert (limit.read_text(), buckets.read_text()) == ("4096000", "4194304")
    assert "ct count over 16000 " in ruleset(one)
    assert "ct count over 48000 " in ruleset(one)


def ruleset(host: Host) -> str:
    return host.here(lambda: subprocess.check_output(["nft", "--terse", "list", "ruleset"], text=True))
