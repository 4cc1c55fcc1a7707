"""A worker keeps its guarantees with a full or read-only disk, and after a restart without managers."""

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.e2e.test_encrypted_swarm import pinger
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = pytest.mark.kernel
STATE = "/var/lib/swarmnet"


def on_w1(swarm, script):
    ran = swarm.lab.run("w1", ["sh", "-ec", script])
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def info(swarm):
    return run_cli_on(swarm.lab, "w1", "info").out


def restart_w1(swarm, meanwhile="true", state="active"):
    swarm.lab.kill("w1")
    on_w1(swarm, meanwhile)
    swarm.lab.start("w1")
    eventually(lambda: f" {state}\n" in info(swarm), f"w1 is {state}")


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        made = Swarm(lab)
        made.shorten_retire_grace()
        made.ask("swarm update --dispatcher-heartbeat 60s")
        own_disk = f"mount -t tmpfs -o size=8m disk /mnt; cp -a {STATE}/. /mnt; mount --move /mnt {STATE}"
        restart_w1(made, own_disk)
        made.ask("network create --opt encrypted net")
        made.ask("service create -q --name web --mode global --network net host sleep infinity")
        yield made


def test_service_that_cannot_start_neither_delays_a_rotation_nor_stops_other_tasks(swarm):
    before = swarm.ask("service ps -q web")
    swarm.ask("network create --opt encrypted --opt com.docker.network.driver.mtu=1450 wide")
    swarm.ask("service create -d --name new --mode global --network wide host sleep infinity")
    eventually(lambda: swarm.ask("service ps --no-trunc new").count("MTU of 1450") == 2, "both tasks fail")
    swarm.ask("key rotate -d --network wide")
    eventually(lambda: swarm.rows("key ls -f name=wide")[0]["Epochs"] == "2", "the rotation has ended")
    events = swarm.ask("events --since 1h --until 0s --filter network=wide")
    assert " skip " in events
    assert "leaves 1416 for containers. Raise the MTU" in events
    assert " acknowledge " not in events
    assert "network wide: the network's MTU of 1450" in swarm.ask("service ps --no-trunc new")
    assert swarm.ask("service ps -q web") == before
    swarm.ask("service rm new")
    eventually(lambda: not any(row["Skipped"] for row in swarm.rows("key ls")), "the report clears")


def test_full_and_read_only_disk_stop_neither_new_peers_nor_rotations(swarm):
    swarm.ask("node update --availability drain w2")
    eventually(lambda: not swarm.attached("w2", "net"), "w2 has left the network")
    (task,) = swarm.running_tasks("web")
    on_w1(swarm, f"! cat /dev/zero >{STATE}/filler")
    swarm.ask("node update --availability active w2")
    eventually(lambda: len(swarm.running_tasks("web")) == 2, "w2 has a task again")
    eventually(lambda: swarm.reaches(*swarm.running_tasks("web")), "w1 reaches its new peer")

    with pinger(swarm) as pings:
        swarm.ask("key rotate")
        restart_w1(swarm, f"mount --bind -o ro {STATE} {STATE}")
        swarm.ask("key rotate")
    assert (pings.sent > 0, pings.lost) == (True, 0)
    assert task["ID"] in {each["ID"] for each in swarm.running_tasks("web")}


def test_worker_restarted_without_managers_repairs_and_reports_lost_sas(swarm):
    tasks = swarm.running_tasks("web")
    eventually(lambda: swarm.reaches(*tasks), "the tasks reach each other")
    listing = "ip -o xfrm policy list nosock"  # path probes have socket policies at times
    policies = sorted(on_w1(swarm, listing).splitlines())
    with pinger(swarm) as pings:
        swarm.lab.kill("m1")
        restart_w1(swarm, state="pending")
    assert pings.lost == 0

    on_w1(swarm, "ip xfrm policy flush")
    eventually(lambda: sorted(on_w1(swarm, listing).splitlines()) == policies, "guards are back")
    eventually(lambda: swarm.reaches(*tasks), "traffic flows again")

    on_w1(swarm, "ip xfrm state flush")
    eventually(lambda: "(SAs) of net were lost" in info(swarm), "info names the cause")
    swarm.lab.start("m1")
    eventually(lambda: swarm.reaches(*tasks), "a rotation restores the traffic")
    eventually(lambda: "were lost" not in info(swarm), "the report clears")
    repairs = "events --since 1h --until 0s --filter event=repair --filter name=net"
    eventually(lambda: "repaired-at=" in swarm.ask(repairs), "late repairs have a network name and a time")
