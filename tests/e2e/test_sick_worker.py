"""A worker names its disk's fault, keeps following its managers, and recovers by itself."""

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import Lab, running


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    with running(managers=1, workers=1, disks=["w1"], logs=tmp_path_factory.mktemp("logs")) as lab:
        made = Swarm(lab)
        made.shorten_retire_grace()
        made.ask("swarm update --dispatcher-heartbeat 60s")
        made.ask("service create -q --name web host sleep infinity")
        yield made


@pytest.mark.parametrize(
    ("fault", "word"),
    [(Lab.fill_disk, "full"), (Lab.protect_disk, "read-only"), (Lab.freeze_disk, "stalled")],
)
def test_fault_is_named_stops_no_task_or_rotation_and_clears(swarm, fault, word):
    lab, before = swarm.lab, swarm.ask("service ps -q web")
    named = f"w1 cannot run tasks: the disk of /var/lib/swarmnet/worker is {word}"
    fault(lab, "w1")
    try:
        eventually(lambda: named in run_cli_on(lab, "m1", "status").out, "status names the fault")
        doctor = lab.run("w1", ["swarmnet", "doctor", "--host-only"])
        assert f"the disk of /var/lib/swarmnet is {word}" in doctor.stdout
        swarm.ask("key rotate")
        assert not any(row["Skipped"] for row in swarm.rows("key ls"))
    finally:
        lab.heal_disk("w1")
    eventually(lambda: "cannot run" not in run_cli_on(lab, "m1", "status").out, "the condition clears")
    assert swarm.ask("service ps -q web") == before
