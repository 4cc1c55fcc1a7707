"""Where a task looks for neighbours: wherever another task can be, and nowhere else in an IPv6 subnet."""

from __future__ import annotations

from ipaddress import IPv6Network, ip_address, ip_network

import pytest

from swarmnet.core.network.datapath.interface import neighbour_subnets, on_link
from swarmnet.core.network.endpoints import paired_ipv6

IPV4, IPV6 = "10.0.1.3/24", "fd00:1::a00:103/64"


def test_every_task_of_each_ipv4_subnet_is_there_and_little_more() -> None:
    parts = [ip_network(each) for each in neighbour_subnets(IPV6, (IPV4, IPV6), ("10.0.2.0/25",))]
    for ipv4 in ("10.0.1.0", "10.0.1.255", "10.0.2.0", "10.0.2.127"):
        beside = ip_address(paired_ipv6(ipv4, IPv6Network("fd00:1::/64")))
        assert sum(beside in each for each in parts) == 1
    assert sum(each.num_addresses for each in parts) == 256 + 128


@pytest.mark.parametrize(
    ("address", "others"),
    [(IPV4, (IPV4, IPV6)), (IPV6, (IPV6,)), ("fd00:1::a00:103/128", ("10.0.1.3/32", "fd00:1::a00:103/128"))],
    ids=["of IPv4", "without IPv4", "alone in its subnet"],
)
def test_others_have_their_subnet_as_it_is(address: str, others: tuple[str, ...]) -> None:
    assert neighbour_subnets(address, others, ()) == ()


def test_all_subnets_of_an_interface() -> None:
    assert set(on_link((IPV4, IPV6), (), narrow=True)) == {IPV4, "fd00:1::a00:100/120"}
    assert set(on_link((IPV4, IPV6), ("10.0.2.0/24",), narrow=False)) == {IPV4, IPV6, "10.0.2.0/24"}
