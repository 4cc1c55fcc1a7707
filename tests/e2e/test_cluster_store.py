"""Hosts without managers that share networks through a real etcd, tested through the CLI."""

import json
import signal
from collections.abc import Iterator
from typing import Final

import pytest
from tests.e2e.store_hosts import STORE, Hosts, running
from tests.support.waiting import eventually

MANAGER: Final = ("-H", "unix:///run/lab/m1/run/manager.sock")
EXCLUSIVE: Final = "daemon configurations are incompatible with swarm mode"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with running(tmp_path_factory.mktemp("kv"), managers=1) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def web(hosts: Hosts) -> tuple[int, str]:
    """The PID and address of a process on h1 that is connected to the network `blue`."""
    hosts.ok("h1", "network", "create", "--driver", "overlay", "--label", "team=a", "blue")
    return hosts.process("h1", "web", "blue")


def test_processes_on_two_hosts_communicate_over_store_network(hosts: Hosts, web: tuple[int, str]) -> None:
    assert hosts.ok("h2", "network", "ls", "--format", "{{.Name}} {{.Scope}}") == "blue global"
    hosts.finds("h2", "web")
    (network,) = json.loads(hosts.ok("h2", "network", "inspect", "blue"))
    (container,) = network["Containers"].values()
    assert (container["Name"], container["IPv4Address"]) == ("web", f"{web[1]}/24")
    refused = hosts.run("h2", "network", "rm", "blue")
    assert refused.returncode == 1
    assert f"network blue id {network['Id']} has active endpoints" in refused.stderr


def test_only_a_process_on_an_open_network_reaches_the_store(hosts: Hosts, web: tuple[int, str]) -> None:
    def reaches(network: str) -> bool:
        connect = ("busybox", "nc", "-w", "5", hosts.lab.host(STORE).address, "2379", "-e", "true")
        return hosts.run("h1", "run", "--network", network, "host", *connect).returncode == 0

    hosts.ok("h1", "network", "create", "--opt", "open-egress", "open")
    assert (reaches("open"), reaches("blue")) == (True, False)
    eventually(lambda: hosts.run("h1", "network", "rm", "open").returncode == 0, "its endpoint is gone")


def test_attach_fails_for_process_in_host_network_namespace(hosts: Hosts, web: tuple[int, str]) -> None:
    refused = hosts.run(
        "h2", "attach", (hosts.lab.folder / "pids/h2").read_text().strip(), "--network", "blue"
    )
    assert refused.returncode == 1
    assert "network namespace" in refused.stderr


def test_attach_adds_interface_and_keeps_default_route_of_bridged_container(
    hosts: Hosts, web: tuple[int, str]
) -> None:
    bridged = (
        "ip link add eth0 type veth peer name bridge; ip address add 172.17.0.2/16 dev eth0;"
        "ip link set eth0 up; ip link set bridge up; ip route add default via 172.17.0.1; exec sleep infinity"
    )
    hosts.start("bridged", "h2", ["sh", "-c", bridged], within=("unshare", "--net"))
    pid = hosts.started["bridged"][1]

    def inside(*argv: str) -> str:
        return hosts.lab.run("h2", list(argv), namespace=f"/proc/{pid}/ns/net").stdout

    def routes() -> set[str]:
        return set(inside("ip", "route").splitlines())

    eventually(lambda: len(routes()) == 2, "the container has its bridge")
    before = routes()
    address = hosts.ok("h2", "attach", str(pid), "--network", "blue", "--name", "bridged")
    eventually(lambda: hosts.reaches("h2", pid, web[1]), "the container reaches web")
    (more,) = routes() - before
    assert before < routes()
    assert "dev eth1" in more
    assert address in inside("ip", "address", "show", "eth1")
    hosts.ok("h2", "network", "create", "second")
    second = hosts.ok("h2", "attach", str(pid), "--network", "second", "--name", "bridged")
    hosts.lab.kill("h2")
    hosts.start_workers("h2")
    assert hosts.reaches("h2", pid, web[1])
    hosts.ok("h2", "network", "disconnect", "blue", "bridged")
    eventually(lambda: "eth1" not in inside("ip", "link"), "the interface is gone")
    eventually(lambda: "bridged" not in hosts.ok("h1", "network", "inspect", "blue"), "the name is free")
    assert second in inside("ip", "address", "show", "eth2")
    hosts.ok("h2", "network", "disconnect", "second", "bridged")
    eventually(lambda: hosts.run("h2", "network", "rm", "second").returncode == 0, "the network is unused")
    assert routes() == before


def test_duplicate_advertise_address_is_reported(hosts: Hosts, web: tuple[int, str]) -> None:
    hosts.start_worker("h3", hosts.lab.host("h1").address)
    conflict = f"host h1 has the address {hosts.lab.host('h1').address} already"
    eventually(lambda: conflict in hosts.run("h3", "info").stdout, "the clash is seen")
    refused = hosts.run("h3", "run", "--network", "blue", "host", "true")
    hosts.lab.kill("h3")
    assert refused.returncode == 1
    assert conflict in refused.stderr


def test_swarm_mode_and_a_cluster_store_exclude_each_other(hosts: Hosts) -> None:
    token = hosts.lab.run("m1", ["swarmnet", "swarm", "join-token", "-q", "worker"]).stdout.strip()
    joined = hosts.run("h1", "swarm", "join", "--token", token, hosts.lab.host("m1").address)
    assert EXCLUSIVE in joined.stderr
    hosts.lab.start("h1", daemon="manager")
    assert EXCLUSIVE in hosts.run("h1", "swarm", "init").stderr
    argv = ["swarmnet-worker", "--cluster-store", "etcd://192.0.2.1", "--cluster-advertise", "192.0.2.2"]
    assert EXCLUSIVE in hosts.lab.run("m1", argv).stderr


def test_migrate_copies_network_to_swarm(hosts: Hosts, web: tuple[int, str]) -> None:
    assert hosts.run("h1", *MANAGER, "network", "inspect", "blue").returncode == 1  # not in the swarm yet
    assert hosts.ok("h1", *MANAGER, "network", "migrate", "blue") == "network blue is in the swarm"
    (in_swarm,), (in_store,) = (
        json.loads(hosts.ok("h1", *to, "network", "inspect", "blue")) for to in (MANAGER, ())
    )
    assert (in_swarm["Scope"], in_store["Scope"]) == ("swarm", "global")
    assert all(in_swarm[each] == in_store[each] for each in ("Name", "IPAM", "Options", "Labels", "Internal"))
    again = hosts.run("h1", *MANAGER, "network", "migrate", "blue")
    assert "network with name blue already exists" in again.stderr


def test_store_failures_lose_no_packet_and_allocate_no_address_twice(
    hosts: Hosts, web: tuple[int, str]
) -> None:
    pid, address = hosts.process("h2", "client", "blue")
    eventually(lambda: hosts.reaches("h2", pid, web[1]), "the client reaches web")
    pings = hosts.folder / "pings"
    argv = ["nsenter", f"--net=/proc/{pid}/ns/net", "sh", "-c", f"exec ping -i 0.1 {web[1]} >{pings}"]
    hosts.start("pings", "h2", argv)

    hosts.kill(STORE)
    for name in ("h1", "h2"):  # the workers die just after learning of the client
        hosts.lab.kill(name)
    hosts.start_workers("h1", "h2", has_store=False)
    refused = hosts.run("h1", "network", "create", "red")
    assert refused.returncode == 1
    assert "cannot reach the cluster store at etcd://" in refused.stderr

    def knows_blue(host: str) -> bool:
        return "blue" in hosts.run(host, "network", "ls").stdout

    hosts.start_store(empty=True)
    eventually(lambda: all(map(knows_blue, ("h1", "h2"))), "the store is repopulated and both hosts see it")
    hosts.ok("h1", "network", "create", "red")
    hosts.start_workers("h3")
    _, new = hosts.process("h3", "late", "blue")
    assert new not in (web[1], address)

    hosts.lab.pause("h2")  # for longer than its lease
    eventually(lambda: not hosts.present("h1", "client"), "the paused host's lease expires")
    hosts.lab.resume("h2")
    eventually(lambda: hosts.present("h1", "client"), "the paused host is back")
    assert hosts.reaches("h2", pid, new)

    hosts.signal("pings", signal.SIGINT)
    eventually(lambda: "packet loss" in pings.read_text(), "the pings are counted")
    assert " 0% packet loss" in pings.read_text(), pings.read_text()[-300:]
