"""Container and process tasks through shutdowns and power cuts of a lab host whose engine starts late."""

import pytest
from tests.e2e.labs import Swarm
from tests.engine import engine as engines
from tests.engine.engine import IMAGE
from tests.support.waiting import eventually

from swarmnet.lab import running

SERVER = "trap 'exit 0' TERM; echo >> /mnt/$SWARMNET_SERVICE; sleep 9999 & wait"
JOB = "echo >> /mnt/$SWARMNET_SERVICE; until [ -e /mnt/go ]; do sleep 0.1; done"


@pytest.mark.parametrize("live_restore", [False, True])
def test_host_restart_replaces_running_tasks_but_not_finished_ones(tmp_path_factory, live_restore):
    folder, shared, logs = map(tmp_path_factory.mktemp, ("engine", "shared", "logs"))
    shared.chmod(0o777)
    with (
        running(managers=1, workers=0, hosts=["e1"], logs=logs) as lab,
        engines.running(folder, engines.host_of(lab, "e1"), live_restore=live_restore) as engine,
    ):
        swarm = Swarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")  # so that the node is never marked down
        address = next(each.address for each in lab.hosts if each.name == "e1")
        lab.start("e1", daemon="worker", options=["--advertise-addr", address, "--docker-host", engine.url])
        token = swarm.ask("swarm join-token -q worker").strip()
        join = ["swarmnet", "swarm", "join", "--token", token, "10.133.0.11:2378"]
        eventually(lambda: lab.run("e1", join).returncode == 0, "the host joins")
        services = {"container": (IMAGE, SERVER), "process": ("host", SERVER), "job": (IMAGE, JOB)}
        for name, (image, script) in services.items():
            options = f"--restart-condition none --no-resolve-image --mount type=bind,src={shared},dst=/mnt"
            create = f"swarmnet service create -d --name {name} {options} {image} sh -c"
            assert lab.run("m1", [*create.split(), script]).returncode == 0

        def starts():
            return [(shared / each).exists() and (shared / each).stat().st_size for each in services]

        eventually(lambda: starts() == [1, 1, 1], "the tasks start")
        lab.stop("e1")
        (shared / "go").touch()
        eventually(lambda: not engine.docker("ps", "-q", "-f", "name=job.1"), "the job ends unobserved")
        for count, go_down in enumerate((lab.power_off, lab.shutdown), 2):
            go_down("e1")
            engine.stop()
            lab.boot("e1")
            eventually(lambda n=count: starts()[1] == n, "the process task returns without the engine")
            engine.start()
            eventually(lambda n=count: starts() == [n, n, 1], "the container task returns")
            eventually(lambda: "Complete" in swarm.ask("service ps job"), "the job's result arrives")
