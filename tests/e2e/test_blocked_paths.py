"""`status` names a port that the underlay blocks, and blames no firewall for a stopped worker."""

from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running

BLOCK = "table inet provider { chain c { type filter hook postrouting priority 0; udp dport 4789 drop; }; }"


def test_status_names_the_blocked_port_and_direction_until_it_opens(tmp_path):
    with running(managers=1, workers=3, logs=tmp_path) as lab:
        swarm = Swarm(lab)
        swarm.ask("network create net")
        swarm.ask("service create -q --name web --mode global --network net host sleep 1000")

        def status():
            return " ".join(run_cli_on(lab, "m1", "status").out.split())

        def backends(host):
            (task,) = (each for each in tasks if each["Node"] == host)
            return swarm.addresses_of("tasks.web", task)

        tasks = swarm.running_tasks("web")
        lab.kill("w3")
        assert lab.run("w1", ["nft", BLOCK]).returncode == 0
        message = f"UDP port 4789 from w1 ({lab.host('w1').address}) does not reach w2"
        eventually(lambda: message in status(), "status reports the block")
        assert status().count("does not reach") == 1
        assert len(backends("w1")) == len(backends("w2")) == 1, "each end keeps only its own task"
        assert lab.run("w1", ["nft", "delete table inet provider"]).returncode == 0
        eventually(lambda: "does not reach" not in status(), "the report clears")
        eventually(lambda: len(backends("w1") & backends("w2")) == 2, "both tasks get connections again")
        events = "events --since 1h --until 0s --filter event=path"
        eventually(lambda: lab.host("w1").address in swarm.ask(events), "the block is recorded")
        assert lab.host("w3").address not in swarm.ask(events)
