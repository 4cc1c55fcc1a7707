"""The public address that the leader takes from the source of a worker's session."""

import pytest
from tests.unit import local_raft as local
from tests.unit.dispatcher_bench import running
from tests.unit.obedient_worker import LOCAL_PEER

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists

OLD, NEW, PRIVATE = "192.0.2.1", "203.0.113.7", "192.168.1.2"
GLOBAL = "192.0.0.9"
FOLLOWER = {
    "data_path_translated": True,
    "follows_public_address": True,
    "host_addresses": [PRIVATE],
    "capabilities": local.capabilities(routes=["192.168.1.0/24"]),
}


@pytest.fixture
async def bench():
    async with running() as made:
        yield made


@pytest.fixture
def connect(bench, monkeypatch):
    def connect(source, **described):
        monkeypatch.setattr(LOCAL_PEER, "peer", lambda: f"ip:{source}:40000")
        return bench.worker(1, **FOLLOWER | described)

    return connect


@pytest.mark.parametrize(
    ("described", "gossip", "data_path"),
    [
        ({}, NEW, NEW),
        ({"gossip_address": "10.8.0.2:7946"}, "10.8.0.2", NEW),
        ({"follows_public_address": False}, OLD, OLD),
    ],
)
async def test_only_a_follower_is_registered_at_its_source(bench, connect, described, gossip, data_path):
    assert (await connect(NEW, **described).until(bool)).public_address == NEW
    assert (bench.node(1).address, bench.node(1).data_path_address) == (f"{gossip}:7946", data_path)


@pytest.mark.parametrize(
    ("source", "described"),
    [
        pytest.param("127.0.0.1", {}, id="same host"),
        pytest.param(PRIVATE, {}, id="same LAN"),
        pytest.param("192.168.1.1", {}, id="hairpin NAT"),
        pytest.param("10.8.0.1", {"data_path_address": GLOBAL}, id="private proxy"),
        pytest.param("%5B2001:db8::1%5D", {}, id="other IP version"),
        pytest.param("", {}, id="unknown source"),
        pytest.param(NEW, {"data_path_translated": False}, id="own address advertised"),
    ],
)
async def test_a_source_that_cannot_be_the_public_address_is_not_followed(bench, connect, source, described):
    assert (await connect(source, **described).until(bool)).public_address == ""
    assert bench.node(1).data_path_address == described.get("data_path_address", OLD)


async def test_another_workers_address_is_refused_until_it_is_free(bench, connect):
    await bench.worker(2, data_path_address=NEW).until(bool)
    with pytest.raises(AlreadyExists, match=f"{NEW} is already used by node w2"):
        await connect(NEW).ended()
    await bench.edit(types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_DOWN))
    await connect(NEW).until(bool)
    assert bench.node(1).data_path_address == NEW


async def test_a_follower_returns_although_another_worker_has_its_old_address(bench, connect):
    await bench.worker(2, data_path_address=OLD).until(bool)
    await connect(NEW).until(bool)
    assert bench.node(1).data_path_address == NEW


@pytest.mark.parametrize(
    ("first", "second", "is_nat"),
    [(OLD, NEW, True), (PRIVATE, NEW, True), (OLD, PRIVATE, True), (OLD, OLD, False), (OLD, "", False)],
)
async def test_equal_private_addresses_in_two_homes_are_blamed_on_nat(
    bench, monkeypatch, first, second, is_nat
):
    def connect(number, source):
        monkeypatch.setattr(LOCAL_PEER, "peer", lambda: f"ip:{source}:40000")
        return bench.worker(number, data_path_address=PRIVATE, host_addresses=[PRIVATE])

    await connect(1, first).until(bool)
    with pytest.raises(AlreadyExists):
        await connect(2, second).ended()
    await bench.until(lambda: bench.node(2).refused)
    message = bench.node(2).message
    assert (f"connects from {second}, and w1 from {first}" in message) == is_nat
    assert ("docs/underlay.md#wireguard" in message) == is_nat
    assert ("node rm" in message) != is_nat
