"""The world outside the swarm: a server, and the DNS server of the workers' hosts."""

import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.explore.driver.prober import inside
from tests.explore.model.state import (
    OUTSIDE,
    OUTSIDE_ADDRESS,
    PORT_KEYS,
    ROTATING_POOL,
    SWARM_PORT,
    host_address,
)

from swarmnet.lab import Lab
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER


def start(lab: Lab, server: Sequence[str], workers: Sequence[str]) -> None:
    lab.popen(OUTSIDE, [*server, str(SWARM_PORT)], env={"SWARMNET_TASK_ID": OUTSIDE})
    with inside(lab.network_namespace(lab.host(OUTSIDE))):
        sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind((OUTSIDE_ADDRESS, 53))
    lab.run(OUTSIDE, ["ip", "route", "add", "local", ROTATING_POOL, "dev", "lo"]).check_returncode()
    with sock:
        subprocess.Popen(
            [sys.executable, "-m", "tests.explore.driver.outside_dns"],
            stdin=sock,
            cwd=Path(__file__).parents[3],
        )
    (lab.folder / "resolv.conf").write_text(f"nameserver {OUTSIDE_ADDRESS}\n")
    for host in workers:
        set_name_server(lab, host)


def set_name_server(lab: Lab, host: str) -> None:
    lab.run(host, ["mount", "--bind", str(lab.folder / "resolv.conf"), "/etc/resolv.conf"]).check_returncode()


def forward_published_ports(lab: Lab, host: str) -> None:
    """Make a host's router forward the published ports, but not UDP 4500, so that peers must reply."""
    private = f"192.168.{host_address(host).rpartition('.')[2]}.2"
    rule = "PREROUTING -i outside -p {} --dport {} -j DNAT --to-destination " + private
    changes = [f"-A {rule.format(each.protocol, each.number)}" for each in PORT_KEYS]
    with inside(f"{lab.root()}/run/netns/{host}-router"):
        for change in (*changes, f"-D {rule.format('udp', 4500)}"):
            _change_nat(change)


def set_public_address(lab: Lab, host: str, address: str) -> None:
    """Give a host's router this address, and make it forget its mappings."""
    with inside(f"{lab.root()}/run/netns/{host}-router"):
        script = f"ip -4 address flush dev outside; ip address add {address}/24 dev outside"
        subprocess.run(["sh", "-ec", script], check=True)
        _change_nat(f"-R POSTROUTING 1 -o outside -j SNAT --to-source {address} --random")
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as netlink:
            netlink.send(struct.pack("=IHH12x", 20, 0x102, 1))  # a conntrack deletion without a tuple


def _change_nat(change: str) -> None:
    script = f"iptables -w -t nat {change} 2>/dev/null || iptables-legacy -w -t nat {change}"
    subprocess.run(["sh", "-c", script], check=True)
