"""What an operator sees of a store-mode cluster: real workers and a real etcd, through the CLI."""

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import pytest
from tests.e2e.store_hosts import STORE, Hosts, running
from tests.support.waiting import eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.core.errors import NotAManager

_NEEDS_A_SWARM: Final = "needs a swarm, and this host is in store mode"
_SCRAPE: Final = ("busybox", "wget", "-qO-", "http://127.0.0.1:9478/metrics")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with running(tmp_path_factory.mktemp("kv")) as hosts:
        yield hosts


def states(hosts: Hosts, host: str) -> list[str]:
    return hosts.ok(host, "node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.Self}}").splitlines()


def metrics(hosts: Hosts, host: str) -> list[str]:
    return hosts.lab.run(host, _SCRAPE).stdout.splitlines()


def test_commands_that_need_a_swarm_say_so_and_advise_no_join(hosts: Hosts) -> None:
    with closing(hosts.ask("h1")) as worker, pytest.raises(NotAManager, match=_NEEDS_A_SWARM):
        worker.ListServices(control.ListRequest())
    hosts.lab.start("h2", daemon="manager")  # an idle one, which would advise a join
    for host, command in (("h1", "ps"), ("h1", "dashboard"), ("h2", "service ls"), ("h2", "events")):
        refused = hosts.run(host, *command.split())
        assert refused.returncode == 1
        assert _NEEDS_A_SWARM in refused.stderr
        assert "join" not in refused.stderr


def test_a_silent_host_and_a_lost_store_are_seen(hosts: Hosts) -> None:
    hosts.ok("h1", "network", "create", "blue")
    hosts.process("h1", "web", "blue")
    hosts.ok("h2", "status", "--wait", "--wait-duration", "30s")
    assert states(hosts, "h2") == ["h1 Ready false", "h2 Ready true"]
    (own,) = json.loads(hosts.ok("h2", "node", "inspect", "self"))
    assert own["Status"]["Addr"] == hosts.lab.host("h2").address
    assert "swarmnet_worker_store_up 1.0" in metrics(hosts, "h2")
    assert "is not down and can't be removed" in hosts.run("h2", "node", "rm", "--force", "h1").stderr

    hosts.lab.kill("h1")
    eventually(lambda: "h1 Down false" in states(hosts, "h2"), "h1 has lost its lease")
    status = hosts.run("h2", "status")
    assert status.returncode == 2
    assert "is silent, and holds 1 address\n" in status.stdout

    hosts.kill(STORE)
    eventually(lambda: "swarmnet_worker_store_up 0.0" in metrics(hosts, "h2"), "h2 has lost the store")
    status = hosts.run("h2", "status")
    assert status.returncode == 2
    assert "cluster store at etcd://" in status.stdout
    assert states(hosts, "h2") == ["h1 Unknown false", "h2 Ready true"]
    assert "no connection to the cluster store" in hosts.run("h2", "node", "rm", "h1").stderr

    hosts.start_store()
    eventually(lambda: hosts.run("h2", "node", "rm", "h1").returncode == 0, "h1 is removed")
    hosts.ok("h2", "status", "--wait", "--wait-duration", "30s")
    assert not json.loads(hosts.ok("h2", "network", "inspect", "blue"))[0]["Containers"]


@pytest.mark.kernel
@pytest.mark.timeout(400)
def test_encryption_is_verified_with_and_without_the_store(tmp_path_factory: pytest.TempPathFactory) -> None:
    with running(tmp_path_factory.mktemp("kv"), tls=True) as hosts:
        hosts.ok("h1", "network", "create", "--opt", "encrypted", "secret")
        _, web = hosts.process("h1", "web", "secret")
        verify = ("encryption", "verify", "secret", "--format", "{{.From}} {{.To}} {{.Verdict}}")
        assert "needs running containers on this host and another" in hosts.run("h1", *verify).stderr
        pid, _ = hosts.process("h2", "client", "secret")
        eventually(lambda: hosts.reaches("h2", pid, web), "the hosts have each other's keys")
        assert hosts.ok("h1", *verify) == "h1 h2 encrypted\nh2 h1 encrypted"
        eventually(
            lambda: "records are authenticated" in hosts.run("h1", "status").stdout, "the switch is seen"
        )

        hosts.kill(STORE)
        assert hosts.ok("h2", *verify) == "h1 h2 encrypted\nh2 h1 encrypted"
        hosts.lab.kill("h1")  # its worker would repair the damage
        assert hosts.lab.run("h1", ["ip", "xfrm", "state", "flush"]).returncode == 0
        failed = hosts.run("h2", *verify)
        assert (failed.returncode, failed.stdout) == (1, "h1 h2 no reply\nh2 h1 no reply\n")
