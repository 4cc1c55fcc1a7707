"""On-link subnets: they cover every possible endpoint, and no more of an IPv6 subnet."""

from ipaddress import IPv6Network, ip_address, ip_network

import pytest

from swarmnet.core.network.datapath.interface import neighbour_subnets, on_link
from swarmnet.core.network.endpoints import paired_ipv6

IPV4, IPV6 = "10.0.1.3/24", "fd00:1::a00:103/64"


def test_neighbour_subnets_cover_exactly_the_ipv4_subnets() -> None:
    parts = [ip_network(each) for each in neighbour_subnets(IPV6, (IPV4, IPV6), ("10.0.2.0/25",))]
    for ipv4 in ("10.0.1.0", "10.0.1.255", "10.0.2.0", "10.0.2.127"):
        ipv6 = ip_address(paired_ipv6(ipv4, IPv6Network("fd00:1::/64")))
        assert sum(ipv6 in each for each in parts) == 1
    assert sum(each.num_addresses for each in parts) == 256 + 128


@pytest.mark.parametrize(
    ("address", "others"),
    [(IPV4, (IPV4, IPV6)), (IPV6, (IPV6,)), ("fd00:1::a00:103/128", ("10.0.1.3/32", "fd00:1::a00:103/128"))],
    ids=["IPv4 address", "IPv6 only", "host prefix"],
)
def test_other_addresses_use_their_whole_subnet(address: str, others: tuple[str, ...]) -> None:
    assert neighbour_subnets(address, others, ()) == ()


def test_on_link_lists_all_subnets_of_an_interface() -> None:
    assert set(on_link((IPV4, IPV6), (), narrow=True)) == {IPV4, "fd00:1::a00:100/120"}
    assert set(on_link((IPV4, IPV6), ("10.0.2.0/24",), narrow=False)) == {IPV4, IPV6, "10.0.2.0/24"}
