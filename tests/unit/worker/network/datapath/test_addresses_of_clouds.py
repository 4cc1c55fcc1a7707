"""Where clouds tell a machine its credentials no task gets by its way out. Nothing is sent anywhere."""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network

import pytest

from swarmnet.worker.network.firewall.egress_rules import egress_rules, isolation_rules

_REFUSED = re.compile(r"daddr (\S+) (?:meta \S+ != \d+ )?reject|-d (\S+) .*-j REJECT")


@pytest.mark.parametrize("address", ["169.254.169.254", "100.100.100.200", "168.63.129.16", "192.0.0.192"])
def test_by_ipv4(address: str) -> None:
    _is_refused(address, 4)


@pytest.mark.parametrize(
    "address",
    [
        *("fe80::a9fe:a9fe", "fd00:ec2::254", "fd20:ce::254", "fd00:c1::a9fe:a9fe"),
        *("fd00:100::100:200", "fd00:42::42", "fd00:a9fe:a9fe::1"),
    ],
)
def test_by_ipv6(address: str) -> None:
    _is_refused(address, 6)


def _is_refused(address: str, version: int) -> None:
    subnets = ["172.18.0.0/16", "fd73:6e65:1::/64"]
    rules = egress_rules(subnets)
    filtering = (rules.iptables if version == 4 else rules.ip6tables)["filter"]
    chains = ["\n".join(each for each in filtering if each.startswith(c)) for c in ("INPUT", "FORWARD")]
    for text in (isolation_rules(subnets).nftables, *chains):
        networks = [ip_network(one or other) for one, other in _REFUSED.findall(text)]
        assert any(ip_address(address) in each for each in networks), text
