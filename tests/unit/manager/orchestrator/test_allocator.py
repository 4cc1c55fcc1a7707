"""Tests of subnet validation and of the allocation of subnets, indexes and addresses."""

from ipaddress import ip_interface, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, ResourceExhausted
from swarmnet.core.network.addressing.addresses import bare, check_subnets, next_subnet
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.manager.network.allocator import allocate_network, next_node_index
from swarmnet.manager.orchestrator import allocator

ALLOCATE = allocator.Allocator().plan


def test_a_good_subnet_is_stored_with_its_gateway() -> None:
    subnets = check_subnets(["10.1.0.0/24", "fd00:1::/64"], [])
    assert [(each.cidr, each.gateway) for each in subnets] == [
        ("10.1.0.0/24", "10.1.0.1"),
        ("fd00:1::/64", "fd00:1::1"),
    ]


@pytest.mark.parametrize(
    ("subnet", "why"),
    [
        ("ten", "not an address"),
        ("10.1.0.0/33", "not an address"),
        ("10.1.0.5/24", "a host address in 10.1.0.0/24"),
        ("10.1.0.0", "is a host address"),
        ("10.1.0.0/30", "too small"),
        ("224.0.0.0/24", "cannot use"),
        ("127.0.0.0/8", "cannot use"),
        ("10.0.0.0/8", "overlaps 10.0.1.0/24 of network other"),
        ("10.0.1.128/25", "overlaps 10.0.1.0/24 of network other"),
    ],
)
def test_invalid_subnet_is_refused_with_the_reason(subnet: str, why: str) -> None:
    with pytest.raises(InvalidArgument, match=why) as raised:
        check_subnets([subnet], [local.network("other")])
    assert raised.value.hint


def test_subnets_of_one_request_must_not_overlap_either() -> None:
    with pytest.raises(InvalidArgument, match="the same request"):
        check_subnets(["10.1.0.0/24", "10.1.0.0/25"], [])


def test_next_subnet_skips_taken_ones_and_the_underlay() -> None:
    taken = [local.network("a", "10.0.0.0/24"), local.network("b", "10.0.1.0/25")]
    assert next_subnet(["10.0.0.0/8"], 24, taken, ["10.0.2.9", "fe80::1"]).cidr == "10.0.3.0/24"


def test_next_subnet_skips_a_large_taken_subnet() -> None:
    taken = [local.network("a", "10.0.0.0/9"), local.network("v6", "fd00::/64")]
    assert next_subnet(["10.0.0.0/8"], 28, taken).cidr == "10.128.0.0/28"


def test_an_empty_pool_is_an_error_that_names_it() -> None:
    with pytest.raises(ResourceExhausted, match=r"10\.0\.0\.0/23"):
        next_subnet(["10.0.0.0/23"], 24, [local.network("a", "10.0.0.0/24"), local.network("b")])


def created(state: State, name: str, *, encrypted: bool = True) -> types.Network:
    def decide(transaction):  # type: ignore[no-untyped-def]
        network = types.Network(meta=types.Meta(id=name), name=name, encrypted=encrypted)
        allocate_network(transaction, network)
        transaction.put(network)

    local.commit(state, decide)
    network = state.get(types.Network, name)
    assert network is not None
    return network


def test_networks_get_distinct_indexes_vnis_ports_and_subnets() -> None:
    state = new_state()
    local.fill(state)
    a, b, plain = created(state, "a"), created(state, "b"), created(state, "plain", encrypted=False)
    assert [n.index for n in (a, b, plain)] == [1, 2, 3]
    assert len({n.vni for n in (a, b, plain)}) == 3
    assert (a.port, b.port, plain.port) == (20001, 20002, 4789)
    assert len({n.subnets[0].cidr for n in (a, b, plain)}) == 3


def test_freed_network_index_is_reused_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.manager.network.allocator.MAX_NETWORKS", 3)
    state = new_state()
    local.fill(state)
    first = created(state, "a")
    created(state, "b")
    local.commit(state, lambda t: t.remove(first))
    assert [created(state, "c").index, created(state, "d").index] == [3, 1]
    with pytest.raises(ResourceExhausted, match="3 networks"):
        created(state, "e")


def test_each_lane_takes_an_index_until_its_network_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.manager.network.allocator.MAX_NETWORKS", 4)
    local.fill(state := new_state())
    wide = types.Network(meta={"id": "wide"}, name="wide", encrypted=True, options={"lanes": "2"})
    local.commit(state, lambda t: (allocate_network(t, wide), t.put(wide)))
    assert (wide.index, list(wide.lane_indices), created(state, "a").index) == (1, [2, 3], 4)
    with pytest.raises(ResourceExhausted):
        created(state, "b")
    local.remove(state, types.Network, "wide")
    assert [created(state, each).index for each in "bcd"] == [1, 2, 3]


def test_a_node_gets_an_index_of_its_own() -> None:
    state = new_state()
    local.fill(state, local.node("a", 1), local.node("b", 7))
    assert local.commit(state, next_node_index) == 8


def test_removed_nodes_index_is_reused_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other nodes may still hold SAs with the removed node's SPIs."""
    monkeypatch.setattr("swarmnet.manager.network.allocator.MAX_NODES", 9)
    state = new_state()
    local.fill(state, local.node("a", 1), local.node("b", 7))
    local.remove(state, types.Node, "node-b")
    # no node is stored, so every index stays free
    given = [local.commit(state, next_node_index) for _ in range(9)]
    assert given == [2, 3, 4, 5, 6, 7, 8, 9, 2]
    local.put(state, *(local.node(f"n{index}", index) for index in range(2, 10)))
    with pytest.raises(ResourceExhausted, match="9 nodes"):
        local.commit(state, next_node_index)


def test_index_of_newest_node_is_not_reused_after_its_removal() -> None:
    state = new_state()
    local.fill(state)
    first = local.commit(state, next_node_index)
    local.put(state, local.node("a", first))
    local.remove(state, types.Node, "node-a")
    assert local.commit(state, next_node_index) == first + 1


def new_task(number: int, *networks: str) -> types.Task:
    return types.Task(
        meta=types.Meta(id=f"task-{number:04}"),
        service_id="svc-web",
        spec=types.ServiceSpec(networks=networks),
        desired_state=types.TASK_STATE_RUNNING,
    )


def addresses(state: State) -> list[str]:
    return [a.address for t in local.tasks(state) for a in t.attachments]


def test_a_new_task_gets_an_address_and_a_mac_on_each_of_its_networks() -> None:
    state = new_state()
    local.fill(state, local.network("a"), local.network("b", "10.0.2.0/24", 2))
    local.put(state, new_task(1, "net-b", "net-a"), new_task(2))
    local.settle(state, ALLOCATE)
    with_networks, without = local.tasks(state)
    assert [(a.network_id, a.address, a.mac) for a in with_networks.attachments] == [
        ("net-b", "10.0.2.2/24", "02:42:0a:00:02:02"),
        ("net-a", "10.0.1.2/24", "02:42:0a:00:01:02"),
    ]
    assert with_networks.state == without.state == types.TASK_STATE_PENDING


def test_task_waits_on_a_full_network_until_an_address_is_freed() -> None:
    state = new_state()
    local.fill(state, local.network("a", "10.0.1.0/29"))
    local.put(state, *(new_task(n, "net-a") for n in range(6)))
    local.settle(state, ALLOCATE)
    *_, last = local.tasks(state)
    assert (last.state, last.message) == (
        types.TASK_STATE_NEW,
        "no free address on network a (10.0.1.0/29)",
    )
    local.commit(state, lambda t: t.remove(local.tasks(state)[0]))
    local.settle(state, ALLOCATE)
    assert sorted(addresses(state)) == [f"10.0.1.{n}/29" for n in range(2, 7)]
    assert not any(task.message for task in local.tasks(state))


def test_address_of_ended_task_is_reused_last() -> None:
    state = new_state()
    local.fill(state, local.network("a", "10.0.1.0/29"))
    local.put(state, new_task(0, "net-a"))
    local.settle(state, ALLOCATE)
    local.report(state, "task-0000", types.TASK_STATE_FAILED)
    for number in range(1, 6):
        local.put(state, new_task(number, "net-a"))
        local.settle(state, ALLOCATE)
    assert addresses(state) == [f"10.0.1.{n}/29" for n in (3, 4, 5, 6, 2)]


steps = st.lists(
    st.tuples(
        st.sampled_from(["make", "end", "remove"]),
        st.integers(0, 20),
        st.sampled_from([("net-a",), ("net-b",), ("net-a", "net-b")]),
    ),
    max_size=40,
)


@given(steps)
def test_no_two_live_tasks_ever_have_one_address(events: list[tuple[str, int, tuple[str, ...]]]) -> None:
    state = new_state()
    local.fill(state, local.network("a", "10.0.1.0/29"), local.network("b", "10.0.2.0/28", 2))
    for kind, number, networks in events:
        task = state.get(types.Task, f"task-{number:04}")
        if kind == "make" and task is None:
            local.put(state, new_task(number, *networks))
        elif kind == "end" and task is not None:
            local.report(state, task.meta.id, types.TASK_STATE_COMPLETE)
        elif kind == "remove" and task is not None:
            local.commit(state, lambda t, task=task: t.remove(task))  # type: ignore[misc]
        local.settle(state, ALLOCATE)
        given_out = addresses(state)
        assert len(given_out) == len(set(given_out))
        for address in given_out:
            subnet = ip_network("10.0.1.0/29" if "10.0.1." in address else "10.0.2.0/28")
            assert ip_interface(address).network == subnet
            assert bare(address) not in (str(subnet[0]), str(subnet[1]), str(subnet[-1]))


def test_a_network_of_both_ip_versions_gives_each_task_one_of_each() -> None:
    state = new_state()
    net = local.network("a")
    net.subnets.add(cidr="10.0.2.0/24")
    net.subnets.add(cidr="fd00:1::/64")
    local.fill(state, net)
    local.put(state, new_task(1, "net-a"), new_task(2, "net-a"))
    local.settle(state, ALLOCATE)
    assert [(a.address, a.address_v6, a.mac) for t in local.tasks(state) for a in t.attachments] == [
        ("10.0.1.2/24", "fd00:1::a00:102/64", "02:42:0a:00:01:02"),
        ("10.0.1.3/24", "fd00:1::a00:103/64", "02:42:0a:00:01:03"),
    ]


def test_ipv6_only_network() -> None:
    state = new_state()
    local.fill(state, local.network("six", "fd00:1::/64"))
    local.put(state, new_task(1, "net-six"))
    local.settle(state, ALLOCATE)
    (first,) = (a for t in local.tasks(state) for a in t.attachments)
    assert (first.address, first.address_v6, first.mac) == ("fd00:1::2/64", "", "02:42:00:00:00:02")


def test_dual_stack_ipv6_subnet_must_have_room_to_embed_ipv4() -> None:
    assert len(check_subnets(["fd00:1::/96", "10.1.0.0/24"], [])) == 2
    assert len(check_subnets(["fd00:1::/112"], [])) == 1
    with pytest.raises(InvalidArgument, match=r"fd00:1::/112 is too small for a network"):
        check_subnets(["fd00:1::/112", "10.1.0.0/24"], [])


@pytest.mark.parametrize(
    ("taken", "expected"),
    [
        (["10.0.0.0/24", "10.0.1.0/24"], "10.0.2.0/24"),
        (["10.0.1.0/24"], "10.0.0.0/24"),
        (["10.0.0.0/22", "10.0.0.128/25", "10.0.4.7/32"], "10.0.5.0/24"),
        (["10.0.0.0/25", "fd00::/8", "192.168.0.0/16"], "10.0.1.0/24"),
    ],
)
def test_taken_subnets_are_skipped_in_any_order_and_size(taken: list[str], expected: str) -> None:
    for order in (taken, taken[::-1]):
        networks = [local.network(f"n{n}", cidr, n) for n, cidr in enumerate(order)]
        assert next_subnet(["10.0.0.0/8"], 24, networks).cidr == expected


def virtual(state: State, service_id: str = "svc-web") -> list[tuple[str, str, str]]:
    service = state.get(types.Service, service_id)
    assert service is not None
    return [(v.network_id, v.address, v.address_v6) for v in service.virtual_addresses]


def test_virtual_ip_is_allocated_before_task_addresses() -> None:
    state = new_state()
    both = local.network("b", "10.0.2.0/24", 2)
    both.subnets.add(cidr="fd00:1::/64")
    local.fill(state, local.network("a"), both, local.service("web", networks=["net-a"]))
    local.put(state, new_task(1, "net-a"))
    local.settle(state, ALLOCATE)
    assert virtual(state) == [("net-a", "10.0.1.2/24", "")]
    assert addresses(state) == ["10.0.1.3/24"]
    local.edit(state, types.Service, "svc-web", lambda s: s.spec.networks.append("net-b"))
    local.settle(state, ALLOCATE)
    assert virtual(state) == [("net-a", "10.0.1.2/24", ""), ("net-b", "10.0.2.2/24", "fd00:1::a00:202/64")]
    by_tasks = types.ENDPOINT_MODE_DNSRR
    local.edit(state, types.Service, "svc-web", lambda s: setattr(s.spec.endpoint, "mode", by_tasks))
    local.settle(state, ALLOCATE)
    assert virtual(state) == []


def test_service_gets_virtual_ip_once_an_address_is_freed() -> None:
    state = new_state()
    local.fill(state, local.network("a", "10.0.1.0/29"))
    local.put(state, *(new_task(n, "net-a") for n in range(5)))
    local.settle(state, ALLOCATE)
    local.put(state, local.service("web", networks=["net-a"]))
    local.settle(state, ALLOCATE)
    assert virtual(state) == []
    local.commit(state, lambda t: t.remove(local.tasks(state)[0]))
    local.settle(state, ALLOCATE)
    assert virtual(state) == [("net-a", "10.0.1.2/29", "")]
