"""Attached containers through a drain, a restart of the worker, and the loss of the managers."""

from collections.abc import Iterator

import pytest
from tests.e2e.cni import Box, attached, plugin, prepare, sh, wait_until_released
from tests.e2e.labs import Swarm, address, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = pytest.mark.runtimes


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield prepare(Swarm(lab))


def test_only_a_forced_drain_disconnects_a_container_and_it_keeps_its_address(swarm: Swarm) -> None:
    box, (task,) = Box(swarm.lab, "w1", "drained", "open").add(), swarm.running_tasks("web")
    links = box.links()
    swarm.ask("node update --availability drain w1")
    assert "drain" in Box(swarm.lab, "w1", "new", "open").cnitool("add").stderr
    eventually(lambda: box.pings(address(task)), "it reaches the service from a drained node")
    swarm.ask("node update --availability drain --force w1")
    eventually(lambda: not swarm.attached("w1", "open"), "the node loses the network")
    assert not box.pings(address(task))
    swarm.ask("node update --availability active w1")
    eventually(lambda: box.resolve("web.1") == [address(task)], "it is connected again")
    eventually(lambda: box.pings(address(task)), "it reaches the service")
    assert (box.links(), box.resolve("drained")) == (links, [box.address])
    box.delete()


def test_containers_survive_a_restart_as_network_only_and_detach_without_managers(swarm: Swarm) -> None:
    lab, (task,) = swarm.lab, swarm.running_tasks("web")
    swarm.ask("service create -q --name everywhere --mode global host sleep infinity")
    kept, early, late, rebooted = (
        Box(lab, "w1", each, "open").add() for each in ("a", "b", "c", "forgotten")
    )
    links = kept.links()
    lab.pause("m1")
    early.delete()
    assert not early.links()
    lab.kill("w1")
    sh(lab, "w1", "rm $(grep -l forgotten /run/swarmnet/containers/*.lease) /run/swarmnet/plugin.sock")
    worker = "setpriv --bounding-set -sys_ptrace swarmnet-worker --network-only"
    sh(lab, "w1", f"setsid {worker} >>{lab.logs}/w1.log 2>&1 &")
    eventually(lambda: "plugin.sock" in sh(lab, "w1", "ls /run/swarmnet"), "the worker is back")
    assert plugin(swarm, "ADD", early.path, timeout=2)["code"] == 11
    late.delete()
    assert not late.links()

    lab.resume("m1")
    eventually(lambda: not plugin(swarm, "STATUS"), "the worker has a session")
    eventually(lambda: attached(swarm, "open").keys() == {"a"}, "the other endpoints are removed")
    assert (kept.links(), rebooted.links()) == (links, {})
    eventually(lambda: kept.resolve("web.1") and kept.pings(address(task)), "it reaches the service")
    eventually(lambda: {e["Replicas"] for e in swarm.rows("service ls")} == {"1/1"}, "w1 runs no task")
    assert "network-only" in run_cli_on(lab, "w1", "run --network open host true").err
    assert early.add().pings(kept.address)

    # nerdctl names a namespace by a process, which the worker's unit does not allow it to inspect.
    pid = int(sh(lab, "w1", "unshare --net sh -c 'sleep infinity >/dev/null 2>&1 & echo $!'"))
    assert "ips" in plugin(swarm, "ADD", f"/proc/{pid}/ns/net")
    sh(lab, "w1", f"kill {pid}")
    eventually(lambda: "direct" not in attached(swarm, "open"), "the process's endpoint is removed")

    assert run_cli_on(lab, "w1", "swarm leave").status == 0
    assert not kept.links()
    kept.delete()
    wait_until_released(swarm)
