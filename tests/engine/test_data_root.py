"""A worker whose engine has its data root on a disk of its own."""

from pathlib import Path

from tests.e2e.labs import Swarm
from tests.engine import engine as engines
from tests.support.waiting import eventually

from swarmnet.lab import running

_HOST = "e1"


def test_containers_wait_for_a_full_data_root_without_using_an_attempt(tmp_path: Path) -> None:
    (root := tmp_path / "data").mkdir()
    (logs := tmp_path / "logs").mkdir()
    with running(managers=1, workers=0, hosts=[_HOST], logs=logs) as lab:
        lab.run(_HOST, ["mount", "-t", "tmpfs", "-o", "size=64m", "disk", str(root)]).check_returncode()
        with engines.running(tmp_path, engines.host_of(lab, _HOST)) as engine:
            swarm = Swarm(lab)
            address = next(each.address for each in lab.hosts if each.name == _HOST)
            options = ["--advertise-addr", address, "--docker-host", engine.url]
            lab.start(_HOST, daemon="worker", options=options)
            token = swarm.ask("swarm join-token -q worker").strip()
            join = ["swarmnet", "swarm", "join", "--token", token, "10.133.0.11:2378"]
            eventually(lambda: lab.run(_HOST, join).returncode == 0, "the host joins")

            lab.run(_HOST, ["dd", "if=/dev/zero", f"of={root}/filler", "bs=1M", "count=65"])
            fault = f"{_HOST} cannot run tasks: the disk of {root} is full"
            eventually(lambda: fault in str(lab.run("m1", ["swarmnet", "status"]).stdout), "status names it")
            swarm.ask(
                "service create --detach --name web --restart-condition none --stop-grace-period 0s "
                f"{engines.IMAGE} sleep 1000"
            )
            eventually(lambda: "cannot run tasks" in swarm.ask("service ps --no-trunc web"), "the task waits")
            swarm.ask("service create --detach --name process host sleep 1000")
            eventually(lambda: swarm.running_tasks("process"), "a process needs no data root")
            lab.run(_HOST, ["rm", f"{root}/filler"]).check_returncode()
            eventually(lambda: swarm.running_tasks("web"), "the task runs")
