"""The CNI plugin on real workers, driven by cnitool. Debian's cnitool predates GC and STATUS."""

from __future__ import annotations

import pytest
from tests.e2e.cni import Box, attached, plugin, prepare, sh, wait_until_released
from tests.e2e.labs import Swarm, address, eventually, run_cli_on


@pytest.fixture(scope="module", autouse=True)
def _prepared(swarm: Swarm) -> None:
    prepare(swarm)


def test_containers_are_full_members(swarm: Swarm) -> None:
    (task,) = swarm.running_tasks("web")
    one = Box(swarm.lab, "w1", "one", "open", "net1").add("first")
    namesake = Box(swarm.lab, "w2", "web", "open")
    for command in ("ip link set lo up", "ip route add default dev lo"):
        namesake.run(command)
    assert namesake.add("second").links().keys() == {"eth0"}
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
