"""Upgrade of a worker from the release that used IPVS. Debian's user-mode-linux supports IPVS."""

import socket
import subprocess
from contextlib import ExitStack
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from pyroute2 import IPVS, IPVSDest, IPVSService
from tests.kernel.test_datapath_balancers import TASKS, WEB, Task, answered_by, balancer, server, task

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import Balancer, VirtualIp
from swarmnet.core.network.nat.balancer import list_rules
from swarmnet.worker.network.firewall import xtables

__all__ = ["server", "task"]
pytestmark = pytest.mark.kernel


def install_ipvs_balancer(wanted: Balancer) -> None:
    """Install load balancing as the IPVS release did.

    TCP to each virtual IP is marked and untracked, with one IPVS service per mark. iptables handles the rest.
    """
    with IPVS() as kernel:
        for virtual in wanted.virtuals:
            mark = int(IPv4Address(virtual.address))
            service = IPVSService(af=2, fwmark=mark, sched_name="rr", netmask="255.255.255.255")
            kernel.service("add", service=service)
            for target in virtual.targets:
                kernel.dest("add", service=service, dest=IPVSDest(addr=target, port=0, fwd_method=0))
            for jump in (f"MARK --set-mark {mark}", "NOTRACK"):
                rule = f"iptables-legacy -t raw -A OUTPUT -d {virtual.address} -p tcp -j {jump}"
                subprocess.run(rule.split(), check=True)
    xtables.replace("nat", xtables.encode(list_rules(wanted)), "ipvs-0123456789abcdef")


def test_upgrade_removes_ipvs_without_breaking_connections(task: Task, server: socket.socket) -> None:
    before, after = balancer([VirtualIp(WEB, TASKS)]), balancer([VirtualIp(WEB, TASKS[:1])])
    task.inside(lambda: install_ipvs_balancer(before))
    listed, tracked = (Path("/proc/thread-self/net", name) for name in ("ip_vs", "nf_conntrack"))
    with ExitStack() as stack:
        pairs = []
        for _ in range(12):
            client = stack.enter_context(task.connected())
            accepted = stack.enter_context(server.accept()[0])
            client.sendall(b"before")
            assert accepted.recv(100) == b"before"
            pairs.append((client, accepted))
        assert {accepted.getsockname()[0] for _, accepted in pairs} == set(TASKS)
        assert f"dst={WEB}" not in task.inside(tracked.read_text), "IPVS handles these connections"
        task.balancers = task.new_balancers()
        assert task.balancers.read(["t-1"]) != {"t-1": before}
        task.balancers.put("t-1", after)
        assert task.balancers.read(["t-1"]) == {"t-1": after}
        for client, accepted in pairs:
            client.settimeout(5)
            accepted.settimeout(5)
            accepted.sendall(b"after")
            assert client.recv(100) == b"after"
            client.sendall(b"all is well")
            assert accepted.recv(100) == b"all is well"
    assert {answered_by(task, server) for _ in range(6)} == {TASKS[0]}
    assert "FWM" not in task.inside(listed.read_text)
    raw = task.inside(lambda: subprocess.check_output(["iptables-legacy", "-t", "raw", "-S"], text=True))
    assert not [each for each in raw.splitlines() if each.startswith("-A") and RESOLVER_ADDRESS not in each]
