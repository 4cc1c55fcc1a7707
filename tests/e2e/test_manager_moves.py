"""Managers that are started again with other addresses: other managers, workers and operators find them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.island import Host, Island, eventually, island

from swarmnet.api.v1 import local_pb2


def lose_address(place: Island, host: Host) -> None:
    """Nothing answers there any more, as at the address of a host that has got another one."""
    host.kill()
    place.ip(f"addr del {host.address}/24 dev shore")


def start_at(place: Island, host: Host, address: str) -> None:
    place.ip(f"addr add {address}/24 dev shore")
    host.address = address
    host.start()


def move(place: Island, host: Host, address: str) -> None:
    lose_address(place, host)
    start_at(place, host, address)


def reachable_at(asked: Host) -> set[str]:
    """Where the managers are that can be reached, by one of them."""
    managers = asked.ok("node", "ls", "-q", "--filter", "role=manager").split()
    told = [each["ManagerStatus"] for each in json.loads(asked.ok("node", "inspect", *managers))]
    assert len({each["BootstrapAddr"].removesuffix(":2378") for each in told}) == len(told)
    return {each["Addr"].removesuffix(":2377") for each in told if each["Reachability"] == "reachable"}


def of(worker: Host) -> local_pb2.LocalInfo:
    return worker.daemon().call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Island]:
    """Three managers, and a worker."""
    with island(tmp_path) as made:
        first = made.host("manager")
        first.ok("swarm", "init")
        for kind in ("manager", "manager", "worker"):
            made.joined(kind, first)
        yield made


def test_managers_that_move_one_by_one_are_found_by_all(place: Island) -> None:
    *managers, worker = place.hosts
    for number, moving in enumerate(managers):
        move(place, moving, f"10.9.9.{number + 71}")
        addresses = {each.address for each in managers}
        for asked in managers:
            eventually(lambda asked=asked, addresses=addresses: reachable_at(asked) == addresses)
        known = sorted(f"{each}:2377" for each in addresses)
        eventually(lambda known=known: of(worker).manager_id and list(of(worker).managers) == known)
    added = place.joined("worker", managers[1])
    assert len(of(added).managers) == 3


def test_when_all_managers_moved_at_once_an_operator_says_where(place: Island) -> None:
    """Tasks live on meanwhile."""
    *managers, worker = place.hosts
    managers[0].ok("service", "create", "--detach", "--name", "web", "host", "sleep", "infinity")
    eventually(lambda: of(worker).running_tasks == 1)
    task = managers[0].ok("service", "ps", "-q", "web")
    for manager in managers:
        lose_address(place, manager)
    for number, manager in enumerate(managers):
        start_at(place, manager, f"10.9.9.{number + 71}")
    first, *others = managers
    assert first.swarmnet("swarm", "reconnect", "10.9.9.78").status == 1
    first.ok("swarm", "reconnect", *(each.address for each in others))
    for asked in managers:
        eventually(partial(lambda asked: reachable_at(asked) == {each.address for each in managers}, asked))
    assert not of(worker).manager_id
    node_id = of(worker).node_id
    eventually(lambda: "swarm reconnect" in first.ok("node", "inspect", node_id))
    refused = worker.swarmnet("swarm", "reconnect", "10.9.9.78")
    assert (refused.status, "10.9.9.78:2377" in refused.err) == (1, True)
    told = worker.ok("swarm", "reconnect", first.address)
    assert told == f"This worker now also looks for managers at {first.address}:2377.\n"
    eventually(lambda: of(worker).manager_id and len(of(worker).managers) == 3)
    eventually(lambda: '"State": "ready"' in first.ok("node", "inspect", node_id))
    assert first.ok("service", "ps", "-q", "web") == task
    assert of(worker).running_tasks == 1


def test_a_manager_goes_with_its_host_to_another_address(tmp_path: Path) -> None:
    """As when DHCP gives it one; nobody starts it again."""
    with island(tmp_path) as place:
        manager = Host(place, "manager", tmp_path / "h1", "10.9.9.71", finds_address=True)
        manager.run_dir.mkdir(parents=True)
        place.hosts.append(manager)
        place.ip("addr add 10.9.9.71/24 dev shore")
        place.ip("route add default dev shore src 10.9.9.71")
        manager.start()
        manager.ok("swarm", "init")
        assert reachable_at(manager) == {"10.9.9.71"}
        place.ip("addr add 10.9.9.72/24 dev shore")
        place.ip("route replace default dev shore src 10.9.9.72")
        place.ip("addr del 10.9.9.71/24 dev shore")
        eventually(lambda: reachable_at(manager) == {"10.9.9.72"})
        assert "10.9.9.72:2378" in manager.ok("swarm", "join-token", "worker")
