"""Managers' addresses from the replicated state and from `swarm reconnect`."""

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.raft_cluster import cluster

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, Unavailable
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.manager.cluster.addresses import MAX_ADDRESSES, follow_addresses, reconnect
from swarmnet.manager.raft.member import Member
from swarmnet.manager.store import Store


class RecordedAddresses:
    """Records the addresses that are passed to Raft."""

    def __init__(self) -> None:
        self.from_state: asyncio.Queue[Mapping[str, str]] = asyncio.Queue()
        self.received: list[Member] = []

    def set_from_state(self, addresses: Mapping[str, str]) -> None:
        self.from_state.put_nowait(addresses)

    def add_reported(self, members: Sequence[Member]) -> None:
        self.received.extend(members)


async def test_raft_follows_the_state_when_a_manager_moves() -> None:
    store, recorded = Store(new_state(), lambda: local.NOW), RecordedAddresses()
    store.attach(local.LocalRaft(store))

    async def write(node_id: str, role: types.Role.ValueType, address: str) -> None:
        def decide(transaction: Transaction) -> None:
            known = transaction.get(types.Node, node_id)
            node = transaction.edit(known or types.Node(meta=types.Meta(id=node_id), role=role))
            node.address = address
            transaction.put(node)

        await store.transact(decide)

    await write("m1", types.ROLE_MANAGER, "a:2377")
    following = asyncio.create_task(follow_addresses(store, recorded))
    async with asyncio.timeout(TIMEOUT_S):
        assert await recorded.from_state.get() == {"m1": "a:2377"}
        await write("w1", types.ROLE_WORKER, "w:7946")
        await write("m1", types.ROLE_MANAGER, "b:2377")
        assert await recorded.from_state.get() == {"m1": "b:2377"}
    following.cancel()


async def test_reconnect_learns_all_addresses_from_one_manager(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        asking, asked, _ = made.managers
        own, unused = asking.member.address, f"127.0.0.1:{free_port()}"
        recorded = RecordedAddresses()
        answered = await reconnect(recorded, asking.credentials, own, [unused, asked.member.address])
        assert answered == [asked.member.address]
        assert {each.node_id: each for each in recorded.received} == {
            each.node_id: each.member for each in made.managers
        }

        recorded = RecordedAddresses()
        with pytest.raises(Unavailable, match=unused):
            await reconnect(recorded, asking.credentials, own, [unused])
        with pytest.raises(InvalidArgument, match="this manager itself"):
            await reconnect(recorded, asking.credentials, "192.0.2.1:2377", [own])
        for invalid in ([], [own], ["a:0"], [unused] * (MAX_ADDRESSES + 1)):
            with pytest.raises(InvalidArgument):
                await reconnect(recorded, asking.credentials, own, invalid)
        assert not recorded.received
