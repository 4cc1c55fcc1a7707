"""Incremental allocation of subnets and indices gives the same result as scanning all networks."""

import random

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.addresses import next_subnet
from swarmnet.core.network.addressing.numbering import Numbering, Ranges
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.network.allocator import allocate_network


@pytest.mark.parametrize("seed", range(20))
def test_ranges_are_the_numbers_that_were_added(seed: int) -> None:
    chance, ranges, taken = random.Random(seed), Ranges(), set[int]()
    for _ in range(200):
        first = chance.randrange(60)
        block = range(first, first + chance.choice((1, 2, 8)))
        if chance.random() < 0.5:
            ranges.add(block[0], block[-1])
            taken.update(block)
        else:
            ranges.remove(block[0], block[-1])
            taken.difference_update(block)
        low = chance.randrange(60)
        high = low + chance.randrange(10)
        inside = [number for number in range(low, high + 1) if number in taken]
        end = ranges.end_of_taken(low, high)
        assert (end is not None) == bool(inside)
        if end is not None:
            assert set(range(max(inside), end + 1)) <= taken
            assert end + 1 not in taken


def made(transaction: Transaction, name: str) -> types.Network:
    network = types.Network(meta=types.Meta(id=name), name=name, encrypted=True)
    allocate_network(transaction, network)
    transaction.put(network)
    return network


@pytest.mark.parametrize("seed", range(10))
def test_a_new_network_gets_the_first_subnet_that_is_free(seed: int) -> None:
    chance, state = random.Random(seed), new_state()
    local.fill(state, local.node("w1", 1, data_path_address="10.0.3.7"))
    for number in range(60):
        networks = list(state.all(types.Network))
        if networks and chance.random() < 0.4:
            local.remove(state, types.Network, chance.choice(networks).meta.id)
            continue
        expected = next_subnet(["10.0.0.0/8"], 24, networks, ["192.0.2.1", "10.0.3.7"])
        name = f"n{number}"
        local.commit(state, lambda t, name=name: made(t, name))  # type: ignore[misc]
        network = state.get(types.Network, name)
        assert network is not None
        assert list(network.subnets) == [expected]
        assert network.index not in {each.index for each in networks}


def test_two_networks_of_one_command_share_nothing() -> None:
    state = new_state()
    local.fill(state)
    first, second = local.commit(state, lambda t: (made(t, "a"), made(t, "b")))
    assert first.index != second.index
    assert first.subnets[0].cidr != second.subnets[0].cidr


def test_concurrent_network_allocations_conflict() -> None:
    state = new_state()
    local.fill(state)
    together = Transaction(state), Transaction(state)
    for transaction, name in zip(together, "ab", strict=True):
        made(transaction, name)
    commands = [transaction.command(stamp(local.NOW)) for transaction in together]
    outcomes = [state.apply(state.index + 1, each.SerializeToString()) for each in commands if each]
    assert outcomes[1] == Rejected("cluster", "cluster")


def test_removing_a_node_frees_its_index() -> None:
    state = new_state()
    local.put(state, local.node("w1", 1), local.node("w2", 2))
    local.edit(state, types.Node, "node-w2", lambda each: setattr(each, "data_path_address", "192.0.2.1"))
    local.remove(state, types.Node, "node-w1")
    assert state.get_index(Numbering).nodes == {2}
