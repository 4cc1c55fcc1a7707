"""Tests that the incremental task and address indexes match a full recount."""

import random
from collections.abc import Iterable

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.addresses import Taken, TakenAddresses
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.orchestrator.placement import Load, Placement, is_on_node
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State

NETWORKS = "net-a", "net-b"


def any_task(id_: str, rng: random.Random) -> types.Task:
    state = rng.choice(types.TaskState.values()[:8])
    networks = rng.sample(NETWORKS, rng.randrange(3))
    return types.Task(
        meta=types.Meta(id=id_),
        service_id=f"svc-{id_[-1]}",
        node_id=rng.choice(["", "w1", "w2"]) if state < types.TASK_STATE_ASSIGNED else "w1",
        state=state,
        attachments=[
            types.Attachment(network_id=network_id, address=f"10.0.1.{rng.randrange(2, 9)}/24")
            for network_id in networks
        ],
        spec=types.ServiceSpec(
            networks=networks,
            reservations=types.Resources(nano_cpus=rng.randrange(3), memory_bytes=7),
            endpoint=types.EndpointSpec(
                ports=[
                    types.PublishedPort(published=rng.randrange(80, 83), mode=types.PUBLISH_MODE_HOST)
                    for _ in range(rng.randrange(2))
                ]
            ),
        ),
    )


def load_of(tasks: Iterable[types.Task]) -> Load:
    load = Load()
    for task in tasks:
        load.count(task, 1)
    return load


def described(load: Load) -> tuple[object, ...]:
    return load.nano_cpus, load.memory_bytes, load.host_ports


def free(taken: Taken) -> list[str]:
    return [each for (each,) in taken.free_addresses([types.Subnet(cidr="10.0.1.0/28")])]


@pytest.mark.parametrize("seed", range(20))
def test_indexes_match_a_full_recount(seed: int) -> None:
    rng, state = random.Random(seed), new_state()
    for _ in range(60):
        id_ = f"t{rng.randrange(12)}"
        known = state.get(types.Task, id_)
        if known is not None and rng.random() < 0.3:
            local.remove(state, types.Task, id_)
            continue
        made = any_task(id_, rng)
        if known is not None:
            made.meta.CopyFrom(known.meta)
        local.put(state, made)
        tasks = list(state.all(types.Task))
        placement = state.get_index(Placement)
        assert {each.meta.id for each in placement.unplaced()} == {t.meta.id for t in tasks if t.state < 2}
        for service_id in (f"svc-{n}" for n in range(10)):
            waiting = {t.meta.id for t in tasks if t.service_id == service_id and t.state < 2}
            assert placement.unplaced_of(service_id).keys() == waiting
        load = placement.load_of("w1") or Load()
        there = load_of(t for t in tasks if is_on_node(t) and t.node_id == "w1")
        assert described(load) == described(there)
        networks = {each for t in tasks if is_on_node(t) for each in t.spec.networks}
        assert state.get_index(EndpointIndex).networks_on("w1") == networks
        for network_id in NETWORKS:
            _check_addresses(state, network_id, tasks)


def _check_addresses(state: State, network_id: str, tasks: Iterable[types.Task]) -> None:
    live = (each for each in tasks if each.state <= types.TASK_STATE_RUNNING)
    held = {each.address[:-3] for task in live for each in task.attachments if each.network_id == network_id}
    expected = [f"10.0.1.{n}/28" for n in range(2, 15) if f"10.0.1.{n}" not in held]
    assert sorted(free(state.get_index(TakenAddresses).on(network_id))) == sorted(expected)


@pytest.mark.parametrize(
    ("cidr", "used", "first"),
    [
        ("10.0.0.0/16", 60_000, "10.0.234.98/16"),
        ("10.0.0.0/8", 300, "10.0.1.46/8"),
        ("fd00::/64", 300, "fd00::12e/64"),
        ("10.0.3.128/25", 300, "10.0.3.130/25"),
    ],
)
def test_first_free_address_is_found_in_any_subnet(cidr: str, used: int, first: str) -> None:
    taken, whole = Taken(), [types.Subnet(cidr="fd00::/64" if ":" in cidr else "10.0.0.0/8")]
    for _, (address,) in zip(range(used), Taken().free_addresses(whole), strict=False):
        taken.take(address.split("/")[0])
    assert next(taken.free_addresses([types.Subnet(cidr=cidr)])) == (first,)
