"""A swarm recovers from lost managers, with --force-new-cluster and from a backup, while its tasks run.

`make drills` runs the same scenario on encrypted networks.
"""

import json
from collections.abc import Mapping
from pathlib import Path

from tests.e2e.labs import Swarm, address, run_cli_on, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.lab import running

STATE = "/var/lib/swarmnet/manager"


def test_service_survives_loss_of_all_managers(tmp_path: Path) -> None:
    backup, passphrase = tmp_path / "swarm.backup", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery staple\n")
    with running(managers=3, workers=2, logs=tmp_path / "logs") as lab:
        first, last = Swarm(lab, "m1"), Swarm(lab, "m3")
        first.shorten_retire_grace()
        first.ask("network create --driver overlay net")
        first.ask("service create -q --name web --replicas 2 --network net host sleep infinity")
        tasks = first.running_tasks("web")
        eventually(lambda: first.reaches(*tasks), "the tasks reach each other")
        first.ask(f"swarm backup {backup} --passphrase-file {passphrase}")

        lab.kill("m1")
        lab.kill("m2")
        eventually(lambda: "none: 1 of 3" in last.ask("raft status"), "m3 reports the lost quorum")
        assert "is now its only manager" in last.ask("swarm init --force-new-cluster")
        check_recovered(last, tasks)

        lab.kill("m3")
        emptied = lab.run("m3", ["rm", "-r", STATE])  # the workers know only m3's address by now
        assert emptied.returncode == 0, emptied.stderr
        lab.start("m3")
        eventually(lambda: run_cli_on(lab, "m3", "info -q").status == 0, "m3 runs")
        assert "restored as of" in last.ask(
            f"swarm restore {backup} --keep-workers --passphrase-file {passphrase}"
        )
        check_recovered(last, tasks)


def check_recovered(swarm: Swarm, before: list[Mapping[str, str]]) -> None:
    """Check that the same tasks still run and reach each other, and that a key rotation loses no packet."""
    workers = "node ls --filter role=worker"
    eventually(
        lambda: [row["Status"] for row in swarm.rows(workers)] == ["Ready"] * 2, "the workers are back"
    )
    assert [task["ID"] for task in swarm.running_tasks("web")] == [task["ID"] for task in before]
    eventually(lambda: uses_the_new_keys(swarm), "the keys were replaced everywhere")
    eventually(lambda: swarm.reaches(*before), "the tasks reach each other again")
    one, other = before
    namespace = swarm.lab.network_namespace(swarm.lab.host(one["Node"]), sandbox_namespace(one))
    with Pinger(namespace, address(other), 100) as pings:
        swarm.ask("key rotate")
    assert pings.sent > 0
    assert pings.lost == 0


def uses_the_new_keys(swarm: Swarm) -> bool:
    """Report whether both ends send with the newest key. Traffic stops while only one end has it."""
    if not json.loads(swarm.ask("network inspect net"))[0].get("Encrypted"):
        return True
    (newest,) = (row["Epoch"] for row in swarm.rows("key ls") if row["Name"] == "net")
    tunnels = map(json.loads, swarm.ask("encryption status --format json net").splitlines())
    return [each["Epoch"] for each in tunnels if each["Sending"] == "true"] == [f"{newest} *"] * 2
