"""The rendered firewall rules: their exact text, their validity, and what a renderer refuses.

Installed iptables rules are recognised by their text, so a change in golden/ affects upgrades.
"""

import os
import re
import subprocess
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from swarmnet.core.network.datapath.balancing import Balancer, MeshPort, VirtualIp
from swarmnet.core.network.firewall import iptables, nftables
from swarmnet.core.network.firewall.guard import ACCEPT_IPSEC, GUARD, OFFLOAD_GUARD, PORT_GUARD
from swarmnet.core.network.firewall.model import Chain, Dnat, Not, Rule, RuleSet, Unsupported
from swarmnet.core.network.nat import quotas
from swarmnet.core.network.nat.backend_maps import capacities
from swarmnet.core.network.nat.balancer import list_rules, map_rules
from swarmnet.core.network.nat.egress import egress_rules, isolation_rules
from swarmnet.core.network.nat.published_ports import PortForward, port_rules, with_reply_marks
from swarmnet.worker.network.firewall.xtables import encode

GOLDEN = Path(__file__).with_name("golden")
SUBNETS = ("172.18.0.0/16", "fd73:6e65:1::/64")
FORWARDS = [
    PortForward(protocol, 80, address, 8080)
    for protocol in ("tcp", "udp")
    for address in ("172.18.0.2", "fd73:6e65:1::2")
]
BALANCER = Balancer(
    (
        VirtualIp("10.0.1.2", ("10.0.1.3", "10.0.1.4", "10.0.1.5")),
        VirtualIp("10.0.1.6", ("10.0.1.7",)),
        VirtualIp("10.0.1.8", ()),
        VirtualIp("fd00::2", ("fd00::3", "fd00::4")),
        VirtualIp("fd00::5", ("fd00::6",)),
        VirtualIp("fd00::7", ()),
    ),
    (
        MeshPort("tcp", 80, 8080, ("10.0.1.3", "10.0.1.4", "fd00::3", "fd00::4")),
        MeshPort("udp", 53, 5353, ("10.0.1.3", "fd00::3")),
    ),
)
BOTH = {
    "guard": GUARD,
    "offload-guard": OFFLOAD_GUARD,
    "egress": egress_rules(SUBNETS, ("eth0", "eth1"), store=()),
    "isolation": isolation_rules(SUBNETS, store=()),
    "published-ports": port_rules(FORWARDS, SUBNETS),
    "reply-marks": with_reply_marks(RuleSet("swarmnet-flows", ()), {"192.0.2.1": 0x56, "2001:db8::1": 0x57}),
    "conntrack-quota": quotas.conntrack_quota(SUBNETS, 262144),
}
IPTABLES_ONLY = {"port-guard": PORT_GUARD, "accept-ipsec": ACCEPT_IPSEC}
NFTABLES_ONLY = {
    "nat-port-quota": quotas.nat_port_quota(),
    "fragment-quota": quotas.fragment_quota(
        {4: quotas.Reassembly(4 << 20, 30), 6: quotas.Reassembly(4 << 20, 60)}
    ),
    "neighbour-quota": quotas.neighbour_quota(["10.0.0.3/8", "fd00::3/64"], {4: 65536, 6: 65536}),
    "host-timeouts": quotas.host_timeouts(262144, {"established": 432000, "time_wait": 65}),
    "mesh-timeouts": quotas.mesh_timeouts(262144),
    "sandbox-udp-timeouts": quotas.sandbox_udp_timeouts(262144),
}


def iptables_text(rule_set: RuleSet) -> str:
    """Return the iptables rules of both IP versions, grouped by table and chain."""
    return "".join(
        f"IPv{version} {line.table} {'last' if line.last else 'first'}: {line.text}\n"
        for version in (4, 6)
        for line in sorted(
            iptables.render_set(rule_set, version),
            key=lambda line: (line.table, line.text.split()[0], line.last),
        )
    )


def encoded_balancer() -> str:
    rules = list_rules(BALANCER)
    return "".join(
        f"{hook} {each.hex()}\n" for hook, entries in sorted(encode(rules).items()) for each in entries
    )


RENDERED = {
    **{f"{name}.nft": nftables.table(each) for name, each in (BOTH | NFTABLES_ONLY).items()},
    **{f"{name}.iptables": iptables_text(each) for name, each in (BOTH | IPTABLES_ONLY).items()},
    "balancer.nft": nftables.table(map_rules(BALANCER, capacities(BALANCER))),
    "balancer.xtables": encoded_balancer(),
}


@pytest.mark.parametrize("name", RENDERED)
def test_rules_match_golden_file(name: str) -> None:
    if os.environ.get("GOLDEN") == "write":
        (GOLDEN / name).write_text(RENDERED[name])
    assert RENDERED[name] == (GOLDEN / name).read_text(), "if the change is intended, run `make golden`"


@pytest.mark.parametrize("name", [each for each in RENDERED if each.endswith(".nft")])
@pytest.mark.extended
def test_nft_accepts_rules_without_protocol_and_service_names(tmp_path: Path, name: str) -> None:
    """A minimal Debian has neither /etc/protocols nor /etc/services."""
    empty = tmp_path / "empty"
    empty.touch()
    hide = "".join(
        f"[ ! -e {each} ] || mount --bind {empty} {each}; " for each in ("/etc/protocols", "/etc/services")
    )
    check = "ip link add sn-egress type bridge; nft --check --file -"
    command = ["unshare", "--net", "--mount", "sh", "-c", hide + check]
    result = subprocess.run(command, input=RENDERED[name], text=True, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize(
    "rules",
    [
        *(each.rules for each in NFTABLES_ONLY.values()),
        [Rule(Chain("input"), "drop", in_link=Not(("eth0", "eth1")))],
        [Rule(Chain("input", "mangle"), "reject")],
        [Rule(Chain("output", "nat"), Dnat(("10.0.0.1", "10.0.0.2"), 80))],
        [Rule(Chain("input"), "return")],
        [Rule(Chain("input"), "drop", only="nftables")],
    ],
)
def test_iptables_refuses_what_it_cannot_express(rules) -> None:
    with pytest.raises(Unsupported):
        iptables_text(RuleSet("test", tuple(rules)))


@pytest.mark.parametrize(
    "rules",
    [
        *(each.rules for each in IPTABLES_ONLY.values()),
        [Rule(Chain("forward"), "drop", state=Not("dnat")), Rule(Chain("forward"), "drop", protocol="udp")],
    ],
)
def test_nftables_refuses_what_it_cannot_express(rules) -> None:
    with pytest.raises(Unsupported):
        nftables.table(RuleSet("test", tuple(rules)))


@pytest.mark.parametrize(
    "change",
    [
        {"out_link": "eth0"},
        {"in_link": Not("eth0")},
        {"destination": "fd00::1"},
        {"action": "reject"},
        {"chain": Chain("output")},
    ],
)
def test_binary_encoder_refuses_what_it_cannot_express(change) -> None:
    rule = Rule(Chain("output", "nat"), "drop")
    assert encode([rule])
    with pytest.raises(Unsupported):
        encode([rule._replace(**change)])


@pytest.mark.parametrize(
    "address",
    [
        *("169.254.169.254", "100.100.100.200", "168.63.129.16", "192.0.0.192"),
        *("fe80::a9fe:a9fe", "fd00:ec2::254", "fd20:ce::254", "fd00:c1::a9fe:a9fe"),
        *("fd00:100::100:200", "fd00:42::42", "fd00:a9fe:a9fe::1"),
    ],
)
def test_rules_reject_cloud_metadata_addresses(address: str) -> None:
    """Checks the rendered text only; no packet is sent."""
    lines = RENDERED["egress.iptables"].splitlines()
    chains = [
        "\n".join(each for each in lines if f": {chain} " in each)
        for chain in ("swarmnet-egress.input", "FORWARD")
    ]
    for text in (RENDERED["isolation.nft"], *chains):
        rejected = re.findall(r"daddr (\S+) (?:meta \S+ != \d+ )?reject|-d (\S+) .*-j REJECT", text)
        assert any(ip_address(address) in ip_network(one or other) for one, other in rejected), text
