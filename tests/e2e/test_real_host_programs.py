"""The commands of the manual and of `doctor` with the real firewalld and ufw, and the real networkd."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.host_programs import REPOSITORY, HostPrograms
from tests.e2e.labs import Swarm
from tests.e2e.web_paths import failed_fetches, failed_paths, serve, wait_for_all_paths
from tests.support.waiting import eventually

from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.lab import running

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.parametrize(
        "encrypted",
        [pytest.param(False, id="plain"), pytest.param(True, id="encrypted", marks=pytest.mark.kernel)],
    ),
]

_NODES: Final = ("m1", "w1", "w2")
_SECOND_ADDRESS, _FAR_CLIENT = "203.0.113.1", "198.51.100.1"
_STATE: Final = """
ip -o link; ip -4 -o address; ip -6 -o address show scope global; ip route show table all dev sn-egress
ip rule; ip -6 rule; ip xfrm policy; ip xfrm state count; tc filter show dev sn-egress ingress
cat /proc/sys/net/ipv?/conf/*/forwarding
"""


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    """A swarm of one manager, which two workers have yet to join."""
    with running(managers=1, workers=2, hosts=["client"], join=False, logs=tmp_path) as lab:
        lab.run("client", ["sh", "-c", "python3 -m http.server 9000 >/dev/null 2>&1 &"])
        swarm = Swarm(lab)
        swarm.ask("swarm init")
        swarm.ask("swarm update --dispatcher-heartbeat 60s")  # a paused worker must keep its tasks
        yield swarm


def _manual(program: str) -> str:
    (command,) = re.findall(rf"(?m)^    ({program} .*)", (REPOSITORY / "docs/install.md").read_text())
    return command


def _can_reach_manager(swarm: Swarm) -> bool:
    target = swarm.lab.host("m1").address, BOOTSTRAP_PORT
    connect = f"import socket; socket.create_connection({target}, 3)"
    return swarm.lab.run("w1", ["python3", "-c", connect]).returncode == 0


def _join_and_serve(swarm: Swarm, encrypted: bool) -> None:
    assert _can_reach_manager(swarm)
    for worker in _NODES[1:]:
        swarm.join(worker)
    eventually(lambda: [row["Status"] for row in swarm.rows("node ls")] == ["Ready"] * 3, "all are ready")
    serve(swarm, encrypted=encrypted)
    wait_for_all_paths(swarm)


def test_firewalld_passes_all_traffic_after_the_given_commands(swarm: Swarm, encrypted: bool) -> None:
    manager, packaged, wheel = hosts = [HostPrograms(swarm.lab, each) for each in _NODES]
    for host in hosts:
        host.start_firewalld()
        if host is not wheel:
            host.install("firewalld", "firewalld")
    assert not _can_reach_manager(swarm)
    assert packaged.firewall_fixes() == [_manual("firewall-cmd")]
    for command in wheel.firewall_fixes():
        wheel.run(command)
    for host in (manager, packaged):
        host.run(_manual("firewall-cmd"))
    _join_and_serve(swarm, encrypted)
    assert packaged.firewall_fixes() == wheel.firewall_fixes() == []

    wheel.install("firewalld", "firewalld")  # its bridge is in the trusted zone already
    for host in hosts:
        host.run("firewall-cmd --reload; firewall-cmd --check-config")
        assert "ERROR" not in host.run("cat /tmp/log")
    assert failed_paths(swarm) == []


def test_ufw_passes_all_traffic_after_the_given_commands(swarm: Swarm, encrypted: bool) -> None:
    manager, by_manual, by_doctor = hosts = [HostPrograms(swarm.lab, each) for each in _NODES]
    by_doctor.run("ufw default deny outgoing; ufw allow out on sn-egress")
    for host in hosts:
        host.run("ufw --force enable")
    assert not _can_reach_manager(swarm)
    for command in by_doctor.firewall_fixes():
        by_doctor.run(command)
    for host in (manager, by_manual):
        host.run(_manual("ufw"))
    _join_and_serve(swarm, encrypted)

    for host in hosts:
        host.run("ufw reload")
    assert failed_paths(swarm) == []
    assert by_manual.firewall_fixes() == by_doctor.firewall_fixes() == []


def _start_networkd(host: HostPrograms) -> None:
    """Start networkd, and wait until it has configured the host and removed another program's rule."""
    host.on_host("ip rule add pref 7 fwmark 7 lookup 777")
    host.run("/lib/systemd/systemd-networkd >/tmp/log 2>&1 & echo $! >/tmp/pid")
    # With udev, networkd configures links after it has read the rules. Without, it has to be asked again.
    eventually(lambda: host.run("networkctl reconfigure eth0") == "", ignoring=(AssertionError,))
    eventually(lambda: "777" not in host.on_host("ip rule"), "networkd removes foreign rules")
    eventually(lambda: "=configured" in host.run("cat /run/systemd/netif/links/*"), "eth0 is configured")


def test_networkd_restart_changes_nothing_of_the_worker(swarm: Swarm, encrypted: bool) -> None:
    """Only source routing leads to the far client. The worker is paused, so no repair can hide a loss."""
    lab, host = swarm.lab, HostPrograms(swarm.lab, "w1")
    own, client = lab.host("w1").address, lab.host("client").address
    underlay = (
        f"[Match]\nName=eth0\n[Network]\nAddress={own}/24\nAddress={_SECOND_ADDRESS}/32\n"
        "IPv6AcceptRA=no\n"
        f"[Route]\nGateway={client}\nTable=100\n"
        f"[RoutingPolicyRule]\nFrom={_SECOND_ADDRESS}\nTable=100\nPriority=100\n"
    )
    host.on_host("ip -4 address flush dev eth0")  # as at boot
    host.run("dbus-daemon --system --fork")
    host.install("network", "systemd/network")
    host.run(f"echo '{underlay}' >/etc/systemd/network/10-underlay.network")
    host.run("echo '[Match]\nType=ether bridge' >/etc/systemd/network/99-all.network")
    _start_networkd(host)
    route = f"ip route add {_SECOND_ADDRESS} via {own} src {_FAR_CLIENT}"
    lab.run("client", ["sh", "-ec", f"ip address add {_FAR_CLIENT} dev eth0; {route}"]).check_returncode()
    _join_and_serve(swarm, encrypted)
    far = [f"http://{_SECOND_ADDRESS}:{port}/" for port in (8080, 8081)]
    assert failed_fetches(lab.run, "client", far) == []

    lab.pause("w1")
    before = sorted(host.on_host(_STATE).splitlines())
    pid = host.run("cat /tmp/pid").strip()
    host.on_host(f"kill {pid}")
    eventually(lambda: lab.run("w1", ["test", "-e", f"/proc/{pid}/exe"]).returncode, "networkd ends")
    _start_networkd(host)
    assert failed_fetches(lab.run, "client", far) == []
    assert sorted(host.on_host(_STATE).splitlines()) == before
    lab.resume("w1")
    assert failed_paths(swarm) == []
