"""Firewalls take all rules on a host that lacks /etc/protocols and /etc/services, as a small Debian does."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmnet.core.network.datapath.balancing import Balancer, Published, Virtual
from swarmnet.worker.network.firewall import iptables
from swarmnet.worker.network.firewall.egress_rules import egress_rules
from swarmnet.worker.network.firewall.guard import GUARD
from swarmnet.worker.network.firewall.nftables import ruleset
from swarmnet.worker.network.firewall.port_rules import Forward, port_rules
from swarmnet.worker.network.nat import udp_timeouts
from swarmnet.worker.network.nat.flows import flow_rules
from swarmnet.worker.network.nat.port_shares import port_share_rules
from swarmnet.worker.network.overlay.fragments import fragment_rules

SUBNETS = ("172.18.0.0/16", "fd73:6e65:1::/64")
FORWARDS = [
    Forward(protocol, 80, address, 8080)
    for protocol in ("tcp", "udp")
    for address in ("172.18.0.2", "fd73:6e65:1::2")
]
SETS = (
    GUARD,
    egress_rules(SUBNETS, ("eth0", "eth1")),
    flow_rules(SUBNETS),
    udp_timeouts.host_rules(),
    port_share_rules(),
    fragment_rules(),
    port_rules(FORWARDS, SUBNETS),
)
BALANCER = Balancer(
    "1",
    (Virtual("10.0.1.2", ("10.0.1.3", "10.0.1.4")), Virtual("fd00::2", ())),
    tuple(Published(protocol, 80, 8080, ("10.0.1.3", "fd00::3")) for protocol in ("tcp", "udp")),
)
TABLES = {each.name: f"table inet {each.name} {{\n{each.nftables}}}\n" for each in SETS}


def without_names(tmp_path: Path, command: str, rules: str) -> str:
    """What the command says, in a network namespace of its own."""
    empty = tmp_path / "empty"
    empty.touch()
    hidden = "".join(
        f"[ ! -e {each} ] || mount --bind {empty} {each}; " for each in ("/etc/protocols", "/etc/services")
    )
    done = subprocess.run(
        ["unshare", "--net", "--mount", "sh", "-c", hidden + command],
        input=rules,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    return done.stdout


@pytest.mark.parametrize(
    "rules",
    [*TABLES.values(), ruleset(BALANCER, "mark-1"), udp_timeouts.task_rules()],
    ids=[*TABLES, "balancer", "silence of a task"],
)
def test_nftables(tmp_path: Path, rules: str) -> None:
    assert without_names(tmp_path, "nft --check --file -", rules) == ""


def test_iptables_for_a_task(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(name: str) -> int:
        raise OSError("protocol not found")

    monkeypatch.setattr("socket.getprotobyname", unknown)
    put = []
    monkeypatch.setattr(iptables, "replace", lambda *what: put.append(what))
    iptables.Iptables().put(BALANCER, "mark-1")
    assert len(put) == 1
