"""A running worker whose host changes its IP address, as with DHCP."""

from pathlib import Path

from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running

_CHANGE = "ip address flush dev eth0 scope global; ip address add 10.133.0.77/24 dev eth0"


def test_tasks_keep_running_and_are_reachable_after_address_change(tmp_path: Path) -> None:
    with running(managers=1, workers=2, logs=tmp_path / "logs") as lab:
        swarm = Swarm(lab)
        swarm.shorten_retire_grace()
        swarm.ask("network create net")
        swarm.ask("service create -q --name web --replicas 2 --network net host sleep infinity")
        tasks = {row["ID"]: row["Node"] for row in swarm.running_tasks("web")}
        assert set(tasks.values()) == {"w1", "w2"}
        lab.run("w1", ["sh", "-c", _CHANGE])
        eventually(
            lambda: run_cli_on(lab, "m1", "connectivity test net").status == 0, "the tasks reach each other"
        )
        addresses = {row["Hostname"]: row["DataPathAddress"] for row in swarm.rows("node ls")}
        assert addresses == {"m1": "", "w1": "10.133.0.77", "w2": "10.133.0.22"}
        assert {row["ID"]: row["Node"] for row in swarm.running_tasks("web")} == tasks


def test_worker_reaches_its_own_hosts_manager_without_an_address(tmp_path: Path) -> None:
    with running(join=False, managers=1, workers=0, logs=tmp_path / "logs") as lab:
        lab.start("m1", daemon="worker")
        swarm = Swarm(lab)
        swarm.ask("swarm init --with-worker")
        swarm.ask("service create -q --name db host sleep infinity")
        assert lab.run("m1", ["ip", "address", "flush", "dev", "eth0"]).returncode == 0
        assert "alive" in swarm.ask("exec db.1 echo alive")
