"""Managers that change their IP address are found again by other managers, workers and operators."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.sites import Host, Site, eventually, new_site

from swarmnet.api.v1 import local_pb2


def lose_address(site: Site, host: Host) -> None:
    """Kill the host's daemon and remove its IP address."""
    host.kill()
    site.ip(f"addr del {host.address}/24 dev br0")


def start_at(site: Site, host: Host, address: str) -> None:
    site.ip(f"addr add {address}/24 dev br0")
    host.address = address
    host.start()


def move(site: Site, host: Host, address: str) -> None:
    lose_address(site, host)
    start_at(site, host, address)


def reachable_at(asked: Host) -> set[str]:
    """Return the addresses of the managers that `asked` reports as reachable."""
    managers = asked.ok("node", "ls", "-q", "--filter", "role=manager").split()
    statuses = [each["ManagerStatus"] for each in json.loads(asked.ok("node", "inspect", *managers))]
    assert len({each["BootstrapAddr"].removesuffix(":2378") for each in statuses}) == len(statuses)
    return {each["Addr"].removesuffix(":2377") for each in statuses if each["Reachability"] == "reachable"}


def info_of(worker: Host) -> local_pb2.LocalInfo:
    return worker.daemon().call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A swarm of three managers and one worker."""
    with new_site(tmp_path) as made:
        first = made.host("manager")
        first.ok("swarm", "init")
        for kind in ("manager", "manager", "worker"):
            made.joined(kind, first)
        yield made


def test_managers_that_move_one_by_one_are_found_by_all(site: Site) -> None:
    *managers, worker = site.hosts
    for number, moving in enumerate(managers):
        move(site, moving, f"10.9.9.{number + 71}")
        addresses = {each.address for each in managers}
        for asked in managers:
            eventually(lambda asked=asked, addresses=addresses: reachable_at(asked) == addresses)
        known = sorted(f"{each}:2377" for each in addresses)
        eventually(lambda known=known: info_of(worker).manager_id and list(info_of(worker).managers) == known)
    added = site.joined("worker", managers[1])
    assert len(info_of(added).managers) == 3


def test_swarm_reconnect_recovers_after_all_managers_move(site: Site) -> None:
    """Tasks keep running throughout."""
    *managers, worker = site.hosts
    managers[0].ok("service", "create", "--detach", "--name", "web", "host", "sleep", "infinity")
    eventually(lambda: info_of(worker).running_tasks == 1)
    task = managers[0].ok("service", "ps", "-q", "web")
    for manager in managers:
        lose_address(site, manager)
    for number, manager in enumerate(managers):
        start_at(site, manager, f"10.9.9.{number + 71}")
    first, *others = managers
    assert first.swarmnet("swarm", "reconnect", "10.9.9.78").status == 1
    first.ok("swarm", "reconnect", *(each.address for each in others))
    for asked in managers:
        eventually(partial(lambda asked: reachable_at(asked) == {each.address for each in managers}, asked))
    assert not info_of(worker).manager_id
    node_id = info_of(worker).node_id
    eventually(lambda: "swarm reconnect" in first.ok("node", "inspect", node_id))
    refused = worker.swarmnet("swarm", "reconnect", "10.9.9.78")
    assert (refused.status, "10.9.9.78:2377" in refused.err) == (1, True)
    output = worker.ok("swarm", "reconnect", first.address)
    assert output == f"This worker now also looks for managers at {first.address}:2377.\n"
    eventually(lambda: info_of(worker).manager_id and len(info_of(worker).managers) == 3)
    eventually(lambda: '"State": "ready"' in first.ok("node", "inspect", node_id))
    assert first.ok("service", "ps", "-q", "web") == task
    assert info_of(worker).running_tasks == 1


def test_running_manager_follows_address_change_of_its_host(tmp_path: Path) -> None:
    """The address changes without a restart, as with DHCP."""
    with new_site(tmp_path) as site:
        manager = Host(site, "manager", tmp_path / "h1", "10.9.9.71", finds_address=True)
        manager.run_dir.mkdir(parents=True)
        site.hosts.append(manager)
        site.ip("addr add 10.9.9.71/24 dev br0")
        site.ip("route add default dev br0 src 10.9.9.71")
        manager.start()
        manager.ok("swarm", "init")
        assert reachable_at(manager) == {"10.9.9.71"}
        site.ip("addr add 10.9.9.72/24 dev br0")
        site.ip("route replace default dev br0 src 10.9.9.72")
        site.ip("addr del 10.9.9.71/24 dev br0")
        eventually(lambda: reachable_at(manager) == {"10.9.9.72"})
        assert "10.9.9.72:2378" in manager.ok("swarm", "join-token", "worker")
