"""Subnet options, and the addresses that remain for tasks."""

from itertools import islice

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.addressing import ipam
from swarmnet.core.network.addressing.addresses import Taken, check_subnets

CIDR = "10.1.0.0/24"


def subnets(*cidrs: str, **options: object) -> list[types.Subnet]:
    subnets = check_subnets(cidrs, [])
    ipam.apply(subnets, [types.Subnet(cidr=CIDR, **options)])  # type: ignore[arg-type]
    return subnets


def test_allocation_skips_reserved_and_taken_addresses() -> None:
    made = subnets(CIDR, gateway="10.1.0.17", ip_range="10.1.0.16/29", aux_addresses={"router": "10.1.0.18"})
    taken = Taken()
    assert [each for (each,) in taken.free_addresses(made)] == [
        f"10.1.0.{n}/24" for n in (16, *range(19, 24))
    ]
    for number in (16, 18, 19):
        taken.take(f"10.1.0.{number}")
    taken.release("10.1.0.19")
    taken.release("10.1.0.18")
    assert [each for (each,) in taken.free_addresses(made)] == [
        f"10.1.0.{n}/24" for n in (20, 21, 22, 23, 19)
    ]


def test_gateway_defaults_to_the_first_address() -> None:
    places = Taken().free_addresses(check_subnets([CIDR], []))
    assert list(islice(places, 2)) == [("10.1.0.2/24",), ("10.1.0.3/24",)]


def test_options_are_matched_to_the_subnet_that_contains_them() -> None:
    details = ipam.match_options(
        [CIDR, "10.2.0.0/24", "10.3.0.0/24"], ["10.2.0.9"], ["10.1.0.0/28"], {"a": "10.1.0.3"}
    )
    assert details == [
        types.Subnet(cidr=CIDR, ip_range="10.1.0.0/28", aux_addresses={"a": "10.1.0.3"}),
        types.Subnet(cidr="10.2.0.0/24", gateway="10.2.0.9"),
    ]
    with pytest.raises(InvalidArgument, match="has two gateways"):
        ipam.match_options([CIDR], ["10.1.0.3", "10.1.0.4"], [], {})


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"gateway": "10.2.0.1"}, "gateway 10.2.0.1 is not a host address"),
        ({"gateway": "10.1.0.255"}, "is not a host address"),
        ({"gateway": "here"}, "invalid gateway 'here'"),
        ({"ip_range": "10.1.0.0/16"}, "invalid range"),
        ({"ip_range": "10.1.0.0/31"}, "invalid range"),
        ({"ip_range": "fd00::/64"}, "invalid range"),
        ({"aux_addresses": {"a": "10.1.0.0"}}, "aux address 10.1.0.0 is not a host address"),
    ],
)
def test_invalid_subnet_options_are_rejected(options: dict[str, object], why: str) -> None:
    with pytest.raises(InvalidArgument, match=why):
        subnets(CIDR, **options)


def test_ipv6_subnet_of_a_dual_stack_network_takes_no_options() -> None:
    both = check_subnets([CIDR, "fd00:1::/64"], [])
    with pytest.raises(InvalidArgument, match="derived from the IPv4"):
        ipam.apply(both, [types.Subnet(cidr="fd00:1::/64", gateway="fd00:1::9")])
    with pytest.raises(InvalidArgument, match="not one of the network's subnets"):
        ipam.apply(both, [types.Subnet(cidr="10.9.0.0/24", gateway="10.9.0.1")])
