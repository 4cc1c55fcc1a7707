"""Managers whose addresses change find each other through the state, their peers, or an operator."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.ports import free_port
from tests.support.waiting import until
from tests.unit.raft_cluster import Cluster, Manager, cluster, name_of

from swarmnet.manager.cluster.addresses import reconnect
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.transport.manager_addresses import MAX_REPORTED, KnownAddresses

pytestmark = pytest.mark.slow
X, ME = name_of(1), name_of(2)


def at(host: str, node_id: str = X) -> Member:
    return Member(node_id, f"{host}:2377", f"{host}:2374")


def test_announced_address_wins_over_state_and_log() -> None:
    known, logged = KnownAddresses(at("me", ME), reported=()), at("log")
    assert (known.best(logged), known.others(logged)) == (logged, ())
    known.set_from_state({X: "state:2377"})
    assert (known.best(logged), known.others(logged)) == (at("state"), (logged,))
    assert known.add_reported([at("told")])
    known.announce(at("said"))
    assert not known.add_reported([at("told"), at("said")])
    assert (known.best(logged), known.others(logged)) == (at("said"), (at("state"), at("told"), logged))
    known.announce(at("moved"))
    assert (known.best(logged), known.others(logged)[1]) == (at("moved"), at("said"))


def test_reported_addresses_are_limited() -> None:
    known, logged = KnownAddresses(at("me", ME), reported=()), at("log")
    known.add_reported(at(f"host{number}") for number in range(3 * MAX_REPORTED))
    known.add_reported([at("h" * 1000)])
    newest_first = (at(f"host{3 * MAX_REPORTED - 1 - number}") for number in range(MAX_REPORTED))
    assert known.others(logged) == tuple(newest_first)


async def move(movers: Iterable[Manager]) -> None:
    """Stop all these managers, then restart them on new ports."""
    movers = list(movers)
    await asyncio.gather(*(each.stop() for each in movers))
    for manager in movers:
        manager.port, manager.raft_port = free_port(), free_port()
        await manager.start()


async def all_agree(made: Cluster, command: bytes) -> None:
    await made.put(command)
    members = {each.node_id: each.member for each in made.managers}
    await until(lambda: all(each.machine.lines[-1:] == [command] for each in made.managers))
    await until(lambda: all(each.node.members == members for each in made.managers))


async def test_managers_that_move_one_by_one_stay_connected(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        for turn in range(2):
            for manager in made.managers:
                await move([manager])
                await all_agree(made, f"{turn} {manager.node_id}".encode())


async def test_moved_managers_reconnect_through_one_that_stayed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        stayed, *moved = made.managers
        await move(moved)
        await all_agree(made, b"through the one that stayed")
        await move([stayed])
        await all_agree(made, b"moved, too")


async def test_all_moved_managers_reconnect_once_one_gets_the_addresses(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        first, *others = made.managers
        await move(made.managers)
        first.node.addresses.add_reported([each.member for each in others])
        await all_agree(made, b"together again")


async def test_reconnect_finds_managers_that_do_not_know_their_new_address_yet(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        first, *others = made.managers
        before = {each.node_id: each.member for each in made.managers}
        await asyncio.gather(*(each.stop() for each in made.managers))
        for manager in made.managers:
            manager.host = "127.0.0.2"
            await manager.start()
            manager.node.addresses.move(before[manager.node_id])
        typed = [each.member.address for each in others]
        asked = reconnect(first.node.addresses, first.credentials, before[first.node_id].address, typed)
        assert await asked == typed
        for manager in made.managers:
            manager.node.addresses.move(manager.member)
        await all_agree(made, b"together again")


async def test_running_manager_announces_its_new_address(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        moving = made.managers[1]
        moving.node.addresses.move(now := replace(moving.member, address="127.0.0.1:1"))
        await until(lambda: all(each.node.members[moving.node_id] == now for each in made.managers))
        await made.put(b"as before")
