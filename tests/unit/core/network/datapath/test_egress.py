"""Egress subnets, addresses, and the order of egress steps in a plan."""

from dataclasses import replace

import pytest
from tests.unit.datapath_cases import desired, network, task

from swarmnet.core.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.datapath.egress import (
    EGRESS,
    EgressPool,
    Gateway,
    choose_subnets,
    open_ranges,
    parse_subnets,
    shadowed,
)
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.plan import Balance, BuildEgress, BuildSandbox, RemoveEgress, plan

POOL = EgressPool(("172.18.0.0/16", "fd73:6e65:1::/64"))


def wanted(pool: EgressPool = POOL, slots: int = 2) -> Layout:
    net = network()
    sandboxes = tuple(replace(task(slot, net), egress=True) for slot in range(slots))
    return layout(replace(desired(net), sandboxes=sandboxes), 1500, pool)


def addresses(found: Layout) -> list[str]:
    return [interfaces[-1].addresses[0] for interfaces in found.sandboxes.values()]


def test_subnet_is_the_configured_current_or_first_free_one() -> None:
    assert choose_subnets((), (), ["172.18.3.0/24", "172.16.0.0/14"], (4,)) == ("172.20.0.0/16",)
    assert choose_subnets((), ("172.25.0.0/16",), ["172.18.0.0/16"], (4,)) == ("172.25.0.0/16",)
    assert choose_subnets((), ("172.25.0.0/16",), ["172.25.1.0/24"], (4,)) == ("172.18.0.0/16",)
    assert choose_subnets(("10.9.0.0/16",), ("172.18.0.0/16",), [], (4, 6)) == (
        "10.9.0.0/16",
        "fd73:6e65:1::/64",
    )
    with pytest.raises(FailedPrecondition, match=r"10\.9\.0\.0/16 overlaps 10\.9\.1\.0/24"):
        choose_subnets(("10.9.0.0/16",), (), ["10.9.1.0/24"], (4,))
    with pytest.raises(FailedPrecondition, match="no IPv4 subnet is free"):
        choose_subnets((), (), ["172.16.0.0/12", "192.168.0.0/16"], (4,))


def test_vpn_default_route_does_not_block_all_subnets() -> None:
    """OpenVPN's redirect-gateway def1 writes its default route as two halves."""
    assert choose_subnets((), (), ["0.0.0.0/1", "128.0.0.0/1", "10.8.0.0/24"], (4,)) == ("172.18.0.0/16",)


def test_shadowed_finds_subnets_that_overlap_host_routes() -> None:
    docker0 = ["172.17.0.1/32", "172.17.0.0/16", "172.17.255.255/32"]
    vpn = ["0.0.0.0/1", "128.0.0.0/1", "fd00:1::/48"]
    subnets = ["10.0.1.0/24", "172.17.0.0/24", "172.16.0.0/12", "fd00:1::/64", "fd00:2::/64"]
    assert shadowed(subnets, [*docker0, *vpn]) == {
        "172.17.0.0/24": "172.17.0.0/16",
        "172.16.0.0/12": "172.17.0.0/16",
        "fd00:1::/64": "fd00:1::/48",
    }


@pytest.mark.parametrize(
    "texts", [["10.1.0.0"], ["x"], ["10.0.1.1/24"], ["10.1.0.0/24", "10.2.0.0/24"], ["fd00::/112"]]
)
def test_invalid_subnets_are_rejected(texts: list[str]) -> None:
    with pytest.raises(InvalidArgument, match="egress subnet"):
        parse_subnets(texts)


def test_sandboxes_keep_their_addresses() -> None:
    assert addresses(wanted()) == ["172.18.0.2/32", "172.18.0.3/32"]
    second = list(wanted().sandboxes)[1]
    assert addresses(wanted(replace(POOL, assigned={second: "172.18.0.2"}))) == [
        "172.18.0.3/32",
        "172.18.0.2/32",
    ]
    assert addresses(wanted(replace(POOL, assigned={second: "172.19.0.9"}))) == [
        "172.18.0.2/32",
        "172.18.0.3/32",
    ]
    with pytest.raises(ResourceExhausted, match="no free address"):
        wanted(EgressPool(("172.18.0.0/28",)), slots=20)


def test_open_egress_sandbox_gets_address_in_open_range() -> None:
    net = network()
    closed, opened = (replace(task(slot, net), egress=True, open_egress=slot == 1) for slot in range(2))
    names = [sandbox_name(each.id) for each in (closed, opened)]
    for assigned in (
        {},
        dict(zip(names, ("172.18.224.5", "172.18.0.2"), strict=True)),
    ):  # addresses left by previous sandboxes
        objects = layout(
            replace(desired(net), sandboxes=(closed, opened)), 1500, replace(POOL, assigned=assigned)
        )
        assert addresses(objects) == ["172.18.0.2/32", "172.18.224.0/32"]
    assert open_ranges(["172.18.0.0/28"]) == ("172.18.0.14/31",)


def test_only_sandboxes_with_ipv6_get_an_ipv6_egress_address() -> None:
    net = network()
    plain = replace(task(1, net), egress=True)
    (endpoint,) = plain.endpoints
    both = replace(
        plain,
        id="b" * 25,
        endpoints=(replace(endpoint, addresses=(*endpoint.addresses, "fd00::a00:165/64")),),
    )
    objects = layout(replace(desired(net), sandboxes=(plain, both)), 1500, POOL)
    assert objects.egress == Gateway(("172.18.0.1/16", "fd73:6e65:1::1/64"), 1500)
    first, second = (objects.sandboxes[sandbox_name(each.id)][-1] for each in (plain, both))
    assert (first.addresses, first.gateways) == (("172.18.0.2/32",), ("172.18.0.1",))
    assert second.addresses == ("172.18.0.3/32", "fd73:6e65:1::ac12:3/128")
    assert second.gateways == ("172.18.0.1", "fd73:6e65:1::1")
    assert (second.network, second.mac) == (EGRESS, "02:42:ac:12:00:03")


def test_bridge_is_built_before_sandboxes_and_removed_after_them() -> None:
    with_egress = wanted()
    without = layout(desired(network(), sandboxes=(task(0, network()), task(1, network()))), 1500)
    steps = [type(each) for each in plan(with_egress, without)]
    rebuilt = [BuildSandbox, BuildSandbox, Balance, Balance]
    assert steps == [BuildEgress, *rebuilt]
    assert [type(each) for each in plan(without, with_egress)] == [*rebuilt, RemoveEgress]
    assert plan(with_egress, with_egress) == []
