"""Containers of a real engine on the networks of a cluster store, through restarts and outages."""

from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from functools import partial

import pytest
from tests.e2e.cni import Box, configure, hide_result_cache
from tests.e2e.store_clients import store_outage
from tests.e2e.store_hosts import STORE
from tests.engine.engine import IMAGE
from tests.engine.store_host import HOST, DockerHost, running
from tests.support.waiting import eventually

from swarmnet.api.v1 import control_pb2


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerHost]:
    with running(tmp_path_factory) as host:
        yield host


@pytest.fixture
def host(shared_host: DockerHost) -> Iterator[DockerHost]:
    yield shared_host
    for container in shared_host.docker("ps -aq").split():
        shared_host.docker(f"rm -f {container}")


def test_attached_and_swarmnet_containers_reach_another_host_by_name(host: DockerHost) -> None:
    for network in ("bridge", "none"):
        container = host.docker(f"run --detach --network {network} --dns 127.0.0.11 {IMAGE} sleep 1000")
        pid = host.docker(f"inspect --format {{{{.State.Pid}}}} {container}")
        host.hosts.ok(HOST, "attach", pid, "--network", "blue", "--name", f"on-{network}")
        eventually(partial(host.reaches, container, "client"), f"a container on {network} reaches the client")

    output = host.hosts.ok(HOST, "run", "--network", "blue", IMAGE, "ping", "-c", "3", "client")
    assert "3 packets transmitted" in output
    eventually(lambda: len(host.docker("ps -aq").split()) == 2, "the container is removed")


def restart_containers(host: DockerHost) -> None:
    host.docker("restart fixed plain")


def restart_worker(host: DockerHost) -> None:
    host.hosts.lab.kill(HOST)
    host.start_worker()


def restart_worker_and_containers(host: DockerHost) -> None:
    host.docker("stop fixed plain")
    restart_worker(host)
    host.docker("start plain fixed")


def restart_engine(host: DockerHost) -> None:
    host.engine.stop()
    host.engine.start()


def cut_power(host: DockerHost) -> None:
    host.hosts.lab.power_off(HOST)
    _boot(host)


def reboot(host: DockerHost) -> None:
    host.hosts.lab.shutdown(HOST)
    _boot(host)


def _boot(host: DockerHost) -> None:
    host.engine.stop()
    host.hosts.lab.boot(HOST)
    host.engine.start()


_WITHOUT_STORE = (restart_containers, restart_worker, restart_worker_and_containers, restart_engine)


@pytest.mark.parametrize(
    ("restart", "store"),
    [
        *((each, "up") for each in (*_WITHOUT_STORE, cut_power, reboot)),
        *((e, "down") for e in _WITHOUT_STORE),
    ],
)
def test_containers_return_with_their_names_addresses_and_ports(
    host: DockerHost, restart: Callable[[DockerHost], None], store: str
) -> None:
    options = "--network blue --restart always"
    host.serve("fixed", f"{options} --network-alias www --ip 10.7.0.77 -p 8080:8000")
    host.serve("plain", options)

    def addresses() -> list[str]:
        """Wait until everything works, and return the containers' addresses."""
        names = (("fixed", "fixed"), ("www", "fixed"), ("plain", "plain"))
        found = [host.client.wait_until_served(*each, kind) for each in names for kind in ("a", "aaaa")]
        for source, target in (("fixed", "client"), ("plain", "client"), ("plain", "www")):
            eventually(partial(host.reaches, source, target), f"{source} reaches {target}")
        host.wait_until_published(8080, "fixed")
        return found

    before = addresses()
    assert before[0] == "10.7.0.77"
    with store_outage(host.hosts, HOST) if store == "down" else nullcontext():
        restart(host)
        assert addresses() == before
    assert addresses() == before


def test_containers_keep_their_addresses_when_the_engine_restarts_without_the_store(host: DockerHost) -> None:
    names = [f"app{number}" for number in range(5)]
    for name in names:
        host.serve(name, "--network blue --restart always")
    before = [host.client.wait_until_served(name, name, "a") for name in names]
    with store_outage(host.hosts, HOST):
        restart_engine(host)
        assert [host.client.wait_until_served(name, name, "a") for name in names] == before


def test_running_container_connects_and_disconnects(host: DockerHost) -> None:
    host.serve("box", "")
    host.docker("network connect --alias other --ip 10.7.0.78 blue box")
    assert host.client.wait_until_served("other", "box") == "10.7.0.78"
    eventually(lambda: host.reaches("box", "client"), "the container reaches the client")
    assert "already in use" in host.engine.refusal("run", "--network=blue", "--ip=10.7.0.78", IMAGE, "true")
    assert "docker network disconnect" in host.hosts.run(HOST, "network", "disconnect", "blue", "box").stderr

    host.docker("network disconnect blue box")
    host.client.wait_until_unknown("box")
    assert not host.reaches("box", host.client.address)
    host.docker("network connect blue box")
    host.client.wait_until_served("box", "box")
    host.client.wait_until_unknown("other")
    host.docker("rename box renamed")
    host.client.wait_until_served("renamed", "box")


@pytest.mark.parametrize("remover", [HOST, "h1"])
def test_network_can_be_removed_right_after_its_last_container(host: DockerHost, remover: str) -> None:
    host.create_network("brief")
    host.serve("box", "--network brief")
    assert "has active endpoints" in host.hosts.run(remover, "network", "rm", "brief").stderr
    with closing(host.hosts.ask(remover)) as api:  # the CLI's start would give the worker time to catch up
        api.GetNetwork(request := control_pb2.GetRequest(ref="brief"))
        host.docker("rm -f box")
        api.RemoveNetwork(request)
    eventually(lambda: "brief" not in host.networks(), "the engine drops the network")


def test_container_stops_using_an_address_that_was_freed_and_given_away(host: DockerHost) -> None:
    hosts, client = host.hosts, host.client
    configure(hosts.lab, "blue")
    hide_result_cache(hosts.lab, "h2")
    host.serve("loser")
    address = client.wait_until_served("loser", "loser")
    host.serve("bystander")
    kept = client.wait_until_served("bystander", "bystander")

    hosts.lab.partition([HOST], [STORE])
    try:
        eventually(lambda: not client.attached()["loser"]["HostPresent"], "the host is silent")
        assert client.fetch(address) == "loser"
        hosts.ok("h1", "network", "disconnect", "--force", "blue", "loser")
        winner = Box(hosts.lab, "h2", "winner", "blue", capabilities={"ips": [f"{address}/24"]}).add()
    finally:
        hosts.lab.heal()

    eventually(lambda: client.attached()["bystander"]["HostPresent"], "the host is back")
    eventually(lambda: not host.reaches("loser", kept), "the container is cut off, even from its own host")
    eventually(lambda: winner.pings(kept), "the address's new user reaches that host")
    assert winner.pings(client.address)
    assert not host.reaches("loser", client.address)
    assert (client.resolve("loser"), client.resolve("winner")) == ([], [address])
    eventually(lambda: "container loser has lost its network" in hosts.run(HOST, "status").stdout, "status")

    host.docker("restart loser")
    assert client.wait_until_served("loser", "loser") != address
    winner.delete()
