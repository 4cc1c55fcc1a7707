"""Hosts with both daemons join with one command, and are managed by name."""

from pathlib import Path

from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running


def test_hosts_are_joined_labelled_drained_and_demoted_by_name(tmp_path: Path) -> None:
    with running(both=True, join=False, managers=2, workers=0, logs=tmp_path) as lab:
        first, second = Swarm(lab), Swarm(lab, "m2")
        first.ask("swarm init --with-worker")
        *_, token, address = first.ask("swarm join-token worker").split()
        assert run_cli_on(lab, "m2", f"swarm join --with-worker --token {token} {address}").status == 1
        assert len(first.rows("node ls")) == 2
        token = first.ask("swarm join-token -q manager").strip()
        second.ask(f"swarm join --with-worker --token {token} {address}")

        first.ask("node update --label-add disk=ssd m2")
        first.ask("service create -q --name db --constraint node.labels.disk==ssd host sleep infinity")
        shown = "{{.Spec.Labels.disk}},{{.Spec.Role}},{{.ManagerStatus.Reachability}}"
        assert first.ask(f"node inspect --format {shown} m2").strip() == "ssd,manager,reachable"
        for command in ("node ps m2", "node ps", "service ps --filter node=self db"):
            assert [row["Name"] for row in second.rows(command)] == ["db.1"]
        assert first.rows("node ps") == []
        assert [row["Hostname"] for row in second.rows("node ls") if row["Self"] == "true"] == ["m2"]
        second.ask("node update --availability drain self")
        eventually(lambda: not first.running_tasks("db"), "the task leaves the drained host")

        assert "already a manager" in first.ask("node promote m2")
        removal = run_cli_on(lab, "m1", "node demote m2").err.split("`swarmnet ")[-1].partition("`")[0]
        eventually(lambda: "demoted" in second.ask("info --manager"), "the manager is demoted")
        first.ask("node update --availability active m2")
        first.ask(removal)
        eventually(lambda: "inactive" in second.ask("info --manager"), "the manager is idle")
        eventually(lambda: first.running_tasks("db"), "the task returns")
