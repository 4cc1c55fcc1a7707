"""The CNI plugin on real workers, driven by cnitool. Debian's cnitool predates GC and STATUS."""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Iterator
from typing import Any

import pytest
from tests.e2e.cni import FOLDER, Box, attached, configure, hide_result_cache, sh
from tests.e2e.labs import Swarm, address, eventually, run_cli_on, running


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """Yield a swarm whose network `open` has the service `web` on w2."""
    with running(tmp_path_factory.mktemp("logs"), "--managers", "1", "--workers", "2") as lab:
        made = Swarm(lab)
        made.ask("network create --attachable open")
        options = "--network open --constraint node.hostname==w2"
        made.ask(f"service create -q --name web {options} host busybox httpd -f -p 8000")
        configure(lab, "open")
        hide_result_cache(lab, "w1", "w2")
        yield made


def plugin(swarm: Swarm, command: str, namespace: str = "", **fields: object) -> dict[str, Any]:
    """Run the plugin on w1 without cnitool, which hides error codes."""
    config = shlex.quote(json.dumps({"cniVersion": "1.1.0", "name": "open", **fields}))
    variables = f"CNI_COMMAND={command} CNI_CONTAINERID=direct CNI_IFNAME=eth0 CNI_NETNS={namespace}"
    done = swarm.lab.run("w1", ["sh", "-c", f"echo {config} | {variables} {FOLDER}/swarmnet"])
    result = json.loads(done.stdout or "{}")
    assert done.returncode == ("code" in result), done.stderr
    return result


def wait_until_released(swarm: Swarm) -> None:
    eventually(lambda: not attached(swarm, "open"), "the endpoints are removed")
    leftovers = "find /run/swarmnet/netns /run/swarmnet/containers -mindepth 1"
    eventually(lambda: not sh(swarm.lab, "w1", leftovers), "w1 has no namespace and no record")


def test_containers_are_full_members(swarm: Swarm) -> None:
    (task,) = swarm.running_tasks("web")
    one = Box(swarm.lab, "w1", "one", "open", "net1").add("first")
    namesake = Box(swarm.lab, "w2", "web", "open").add("second")
    assert one.links().keys() == {"net1", "egress0"}
    assert one.pings(swarm.lab.host("w1").address)
    eventually(lambda: one.resolve("second") == [namesake.address], "an alias resolves on another node")
    eventually(lambda: swarm.addresses_of("one", task) == {one.address}, "a service resolves the container")
    assert one.pings(namesake.address)
    (virtual,) = one.resolve("web")
    assert virtual not in (namesake.address, address(task))
    assert namesake.resolve("web") == [virtual]
    assert one.run(f"busybox nc -w 9 {virtual} 8000 -e true").returncode == 0
    assert attached(swarm, "open")["one"]["Aliases"] == ["first"]
    assert "already attached" in one.cnitool("add").stderr
    assert "only one" in plugin(swarm, "ADD", one.path)["msg"]

    one.run("ip link del net1")
    assert one.cnitool("check").returncode == 0
    assert one.pings(namesake.address)

    for each in (one, one, namesake):
        each.delete()
        assert not each.links()
    wait_until_released(swarm)
    events = swarm.ask("events --since 1h --until 0s").splitlines()
    assert any("network connect" in each and "names=one,first" in each for each in events)
    assert any("key withdraw" in each and "name=open" in each for each in events)


def test_policy_applies_in_both_directions(swarm: Swarm) -> None:
    (task,) = swarm.running_tasks("web")
    swarm.ask("network update --policy enforce open")
    box = Box(swarm.lab, "w1", "guarded", "open").add()

    def is_reached() -> bool:
        return swarm.in_task(task, ["ping", "-c", "1", "-W", "0.5", box.address]).returncode == 0

    suggested = "network update --allow-from-add web:icmp open"
    eventually(lambda: not is_reached() and suggested in swarm.ask("policy suggest open"), "a denied flow")
    assert 'allow-from: "web:icmp"' in swarm.ask("policy suggest --format stack open")
    assert suggested in run_cli_on(swarm.lab, "m1", "policy check web @attached:icmp").out
    swarm.ask(suggested)
    eventually(is_reached, "the network's rule applies")
    assert swarm.ask("policy check web @attached:icmp").startswith("allowed")
    assert swarm.ask("policy ls").split()[-3:] == ["web", "@attached", "icmp"]
    assert not box.pings(address(task))
    swarm.ask("service update -q --allow-from-add @attached:icmp web")
    eventually(lambda: box.pings(address(task)), "the service's rule applies")
    swarm.ask("network update --allow-from-rm web open")
    eventually(lambda: not is_reached(), "the removed rule no longer applies")
    swarm.ask("network update --policy off open")
    box.delete()


def test_refusals_leave_nothing_behind(swarm: Swarm) -> None:
    swarm.ask("network create closed")
    box = Box(swarm.lab, "w1", "refused", "closed")
    refusal = plugin(swarm, "ADD", box.path, name="closed")
    assert refusal["code"] == 7
    assert "can only be used by a swarm service" in refusal["msg"]
    assert "swarmnet service create --name NAME --network closed" in refusal["details"]
    assert "not attachable" in run_cli_on(swarm.lab, "m1", "network update --allow-from-add web closed").err
    assert plugin(swarm, "ADD", box.path, runtimeConfig={"aliases": ["no name"]})["code"] == 7
    for path in ("/proc/self/ns/net", "/etc/hosts"):
        assert plugin(swarm, "ADD", path)["code"] == 4
    assert plugin(swarm, "CHECK", box.path)["code"] == 3
    assert sh(swarm.lab, "w1", "stat -c %U:%a /run/swarmnet/plugin.sock") == "root:600\n"
    wait_until_released(swarm)


def test_abandoned_containers_are_collected(swarm: Swarm) -> None:
    stale, killed = Box(swarm.lab, "w1", "stale", "open").add(), Box(swarm.lab, "w1", "killed", "open")
    assert plugin(swarm, "ADD", killed.path)["dns"] == {"nameservers": ["127.0.0.11"]}
    assert not plugin(swarm, "GC", name="other", **{"cni.dev/valid-attachments": []})
    assert not plugin(
        swarm, "GC", **{"cni.dev/valid-attachments": [{"containerID": "direct", "ifname": "eth0"}]}
    )
    assert (bool(stale.links()), bool(killed.links())) == (False, True)
    killed.destroy()
    wait_until_released(swarm)


def test_container_is_reattached_after_a_drain(swarm: Swarm) -> None:
    box, (task,) = Box(swarm.lab, "w1", "drained", "open").add(), swarm.running_tasks("web")
    swarm.ask("node update --availability drain w1")
    eventually(lambda: not box.links(), "the container is disconnected")
    assert "not connected" in box.cnitool("check").stderr
    swarm.ask("node update --availability active w1")
    eventually(lambda: box.links() and box.resolve("web.1") == [address(task)], "it is reattached")
    eventually(lambda: box.pings(address(task)), "it reaches the service")
    box.delete()


def test_containers_survive_a_restart_as_network_only_and_detach_without_managers(swarm: Swarm) -> None:
    lab, (task,) = swarm.lab, swarm.running_tasks("web")
    swarm.ask("service create -q --name everywhere --mode global host sleep infinity")
    kept, early, late, rebooted = (
        Box(lab, "w1", each, "open").add() for each in ("a", "b", "c", "forgotten")
    )
    links = kept.links()
    lab.kill_daemon("m1", signal.SIGSTOP)
    early.delete()
    assert not early.links()
    lab.kill_daemon("w1")
    sh(lab, "w1", "rm $(grep -l forgotten /run/swarmnet/containers/*.json) /run/swarmnet/plugin.sock")
    sh(lab, "w1", f"setsid swarmnet-worker --network-only >>{lab.logs}/w1.log 2>&1 &")
    eventually(lambda: "plugin.sock" in sh(lab, "w1", "ls /run/swarmnet"), "the worker is back")
    assert plugin(swarm, "ADD", early.path)["code"] == 11
    late.delete()
    assert not late.links()

    lab.kill_daemon("m1", signal.SIGCONT)
    eventually(lambda: not plugin(swarm, "STATUS"), "the worker has a session")
    eventually(lambda: attached(swarm, "open").keys() == {"a"}, "the other endpoints are removed")
    assert (kept.links(), rebooted.links()) == (links, {})
    eventually(lambda: kept.resolve("web.1") and kept.pings(address(task)), "it reaches the service")
    eventually(lambda: {e["Replicas"] for e in swarm.rows("service ls")} == {"1/1"}, "w1 runs no task")
    assert "network-only" in run_cli_on(lab, "w1", "run --network open host true").err
    assert early.add().pings(kept.address)

    assert run_cli_on(lab, "w1", "swarm leave").status == 0
    assert not kept.links()
    kept.delete()
    wait_until_released(swarm)
