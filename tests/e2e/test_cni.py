"""The CNI plugin on real workers, driven by cnitool. Debian's cnitool predates GC and STATUS."""

import json
from pathlib import Path

import pytest
from tests.e2e.cni import FOLDER, Box, attached, configure, plugin, prepare, sh, wait_until_released
from tests.e2e.labs import Swarm, address, run_cli_on
from tests.support.waiting import eventually


@pytest.fixture(scope="module", autouse=True)
def _prepared(swarm: Swarm) -> None:
    prepare(swarm)


def test_containers_are_full_members(swarm: Swarm) -> None:
    (task,) = swarm.running_tasks("web")
    one = Box(swarm.lab, "w1", "one", "open", "net1").add("first")
    namesake = Box(swarm.lab, "w2", "web", "open")
    for command in ("ip link set lo up", "ip route add default dev lo"):
        namesake.run(command)
    assert "dev lo" in namesake.add("second").run("ip route get 192.0.2.1").stdout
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
    assert "already" in plugin(swarm, "ADD", one.path)["msg"]

    assert one.cnitool("check").returncode == 0
    one.run("ip address flush net1")
    assert f"lost the address {one.address}" in one.cnitool("check").stderr

    for each in (one, one, namesake):
        each.delete()
        assert not each.links()
    wait_until_released(swarm)
    events = swarm.ask("events --since 1h --until 0s").splitlines()
    assert any("network connect" in each and "names=one,first" in each for each in events)


def test_two_networks_with_a_port_an_address_a_limit_and_chained_plugins(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("network create --attachable --internal --subnet 10.77.0.0/24 back")
    configure(lab, "back open")
    file = Path(f"{lab.root()}{FOLDER}/swarmnet-back-open.conflist")
    config = json.loads(file.read_text())
    config["plugins"].append({"type": "tuning", "mtu": 1300, "dataDir": f"{FOLDER}/tuning"})
    config["plugins"].append({"type": "portmap", "capabilities": {"portMappings": True}})
    file.write_text(json.dumps(config))
    asked = {
        "ips": ["10.77.0.99/24"],
        "portMappings": [{"HostPort": 8099, "ContainerPort": 80, "Protocol": "tcp"}],
        "bandwidth": {"ingressRate": 8_000_000, "ingressBurst": 80_000},
    }
    box = Box(lab, "w1", "both", "back-open", capabilities=asked).add()
    assert box.address == "10.77.0.99"
    *inside, outside = (each["name"] for each in box.result["interfaces"])
    assert inside == ["eth0", "eth1", "egress0"]
    assert [each["dst"] for each in box.result["routes"]] == ["0.0.0.0/0"]
    assert "rate 8Mbit" in sh(lab, "w1", f"tc qdisc show dev {outside}")
    box.capabilities = {}  # portmap's own check fails without IPv6
    assert not box.cnitool("check").stderr
    assert "mtu 1300" in box.run("ip link show eth0").stdout
    sh(lab, "w1", f"nsenter --net={box.path} timeout 60 busybox nc -l -p 80 -e echo hello >/dev/null 2>&1 &")
    fetch = f"busybox nc -w 2 {lab.host('w1').address} 8099 </dev/null || true"
    eventually(lambda: sh(lab, "w2", fetch) == "hello\n", "the port answers")
    box.delete()
    wait_until_released(swarm)
    swarm.ask("network rm back")
    events = swarm.ask("events --since 1h --until 0s").splitlines()
    assert any("key withdraw" in each and "name=back" in each for each in events)


def test_short_name_yields_to_its_owner(swarm: Swarm) -> None:
    scoped = Box(swarm.lab, "w1", "db--staging", "open").add("db")
    eventually(lambda: scoped.resolve("db") == [scoped.address], "the alias resolves")
    plain = Box(swarm.lab, "w1", "db", "open").add()
    eventually(lambda: plain.resolve("db") == [plain.address], "the name hides the alias")
    for each in (scoped, plain):
        each.delete()


def test_check_and_del_need_no_worker(swarm: Swarm) -> None:
    box, socket = Box(swarm.lab, "w1", "alone", "open").add(), "/run/swarmnet/plugin.sock"
    address = box.address
    sh(swarm.lab, "w1", f"mv {socket} {socket}.away")
    try:
        assert not box.cnitool("check").stderr
        box.delete()
    finally:
        sh(swarm.lab, "w1", f"mv {socket}.away {socket}")
    assert box.add().address == address
    box.delete()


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
    for bad in ({"ips": ["10.0.0"]}, {"portMappings": [{"hostPort": 65536, "containerPort": 80}]}):
        assert plugin(swarm, "ADD", box.path, runtimeConfig=bad)["code"] == 7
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


def test_status_fails_for_a_missing_network(swarm: Swarm) -> None:
    assert not plugin(swarm, "STATUS")
    assert plugin(swarm, "STATUS", network="gone")["code"] == 50
