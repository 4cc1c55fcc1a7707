"""Real daemons spread a network over lanes, and lose nothing when keys rotate or a lane is blocked."""

import re
from contextlib import ExitStack

import pytest
from tests.e2e.labs import run_cli_on
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.e2e.test_encrypting import traffic_of
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]


def lanes_in_use(lab, host):
    return lab.run(host, ["ip", "-o", "xfrm", "policy"]).stdout.count("priority 999")


def test_lanes_last_through_a_rotation_a_restart_and_a_blocked_port(tmp_path):
    with running(managers=1, workers=3, logs=tmp_path) as lab, ExitStack() as stack:
        swarm = PatientSwarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")
        swarm.shorten_retire_grace()
        swarm.ask("network create --opt encrypted --opt lanes=4 net")
        swarm.ask("service create --name web --mode global --network net host sleep infinity")
        traffic = stack.enter_context(traffic_of(swarm, "web", mtu=1408))
        eventually(lambda: [lanes_in_use(lab, each) for each in ("w1", "w2", "w3")] == [8, 8, 8], "all lanes")
        with traffic.flowing():
            swarm.ask("key rotate")
            lab.kill("w2")
            lab.start("w2")
            swarm.ask("key rotate")
        assert lanes_in_use(lab, "w2") == 8
        swarm.ask("encryption verify net")
        assert "eth0" in re.findall("lanes .*", lab.run("w1", ["swarmnet", "doctor"]).stdout)[0]

        block = f"iptables-legacy -w -I INPUT -s {lab.host('w1').address} -p udp --sport 4482 -j DROP"
        lab.run("w2", block.split()).check_returncode()
        eventually(lambda: "probes from UDP port 4482 do not arrive" in run_cli_on(lab, "m1", "status").out)
        eventually(lambda: lanes_in_use(lab, "w1") == 7, "w1 leaves the lane")
        traffic.exchange()
        assert run_cli_on(lab, "m1", "status").status == 0
