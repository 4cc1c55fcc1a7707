"""Detection of the ports that other programs' NAT rules forward."""

from pathlib import Path

import pytest

from swarmnet.cli.lab import profiles
from swarmnet.worker.network.nat.port_owners import forwarded_ports

RULES = Path(profiles.__file__).with_name("rules")


@pytest.mark.parametrize(
    ("program", "expected"),
    [("docker", [("tcp", 8090)]), ("kubernetes", [("tcp", 30080)]), ("tailscale", []), ("ufw", [])],
)
def test_ports_of_other_programs(program: str, expected: list[tuple[str, int]]) -> None:
    lines = (RULES / f"{program}.iptables").read_text().partition("*nat")[2].splitlines()
    rules = [each.removeprefix("-A ") for each in lines if each.startswith("-A ")]
    assert [(protocol, ports[0]) for protocol, ports in forwarded_ports(rules)] == expected


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (
            'CNI-HOSTPORT -p tcp -m comment --comment "a \\"b\\"" -m multiport --dports 80,443 -j B',
            [80, 443],
        ),
        ("PREROUTING -p udp -m multiport --dports 53,60:61 -j REDIRECT --to-ports 9", [53, 60, 61]),
        ("PREROUTING -d 10.96.0.1/32 -p tcp -m tcp --dport 80 -j B", []),
        ("PREROUTING -p tcp -m tcp --dport 80 -j RETURN", []),
        ("POSTROUTING -p tcp -m tcp --dport 80 -j MASQUERADE", []),
        ("PREROUTING -m addrtype --dst-type LOCAL -j DOCKER", []),
        ('PREROUTING -p tcp -m tcp --dport 80 -m comment --comment "two', []),
    ],
)
def test_forwarded_ports_of_single_rules(rule: str, expected: list[int]) -> None:
    assert [number for _, ports in forwarded_ports([rule]) for number in ports] == expected
