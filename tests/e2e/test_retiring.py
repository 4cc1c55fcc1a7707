"""Run the routine for retiring a host in docs/cluster.md, with a volume and a host's directory."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm

from swarmnet.lab import running

PAGE = (Path(__file__).parents[2] / "docs/cluster.md").read_text()
SSH = """
ssh() {
    local host=${1#root@}; shift
    [ "$1" = rsync ] || { swarmnet lab exec $host -- "$@"; return; }
    local from=${@: -2:1} to=${!#}; to=${to#root@}
    swarmnet lab exec $host -- tar -cC $from . |
        swarmnet lab exec ${to%%:*} -- sh -c "mkdir -p ${to#*:} && tar -xC ${to#*:}"
}
"""
"""The lab's hosts have no ssh server, so tar stands in for rsync."""


@pytest.mark.timeout(300)
def test_routine_moves_a_volume_and_a_directory_and_removes_the_host(tmp_path):
    section = PAGE.split("\n## Retire a host\n")[1].split("\n## ")[0].replace("postgres:17", "host")
    survey, stop, volume, directory, copy, remove, _ = re.findall(r"(?m)(?:^    .*\n)+", section)
    (disk := tmp_path / "disk").mkdir()
    stop_files = stop.replace("service=db data=db", f"service=files data={disk}/uploads")
    routine = "".join((survey, stop, volume, copy, stop_files, directory, copy, remove))
    mounts = {"db": "source=db", "files": f"type=bind,source={disk}/uploads"}
    with running(managers=1, workers=3, logs=tmp_path / "logs") as lab:
        swarm = Swarm(lab)
        for host in ("w1", "w2", "w3"):
            assert lab.run(host, ["mount", "-t", "tmpfs", "tmpfs", str(disk)]).returncode == 0
        assert lab.run("w1", ["mkdir", f"{disk}/uploads"]).returncode == 0
        for name, mount in mounts.items():
            options = f"--user 0 --constraint node.hostname==w1 --mount {mount},target=/srv"
            swarm.ask(f"service create --name {name} {options} host sleep 1d")
            swarm.ask(f"service update --detach --constraint-rm node.hostname==w1 {name}")
        swarm.ask("status --wait")
        for name in mounts:
            swarm.ask(f"exec {name}.1 touch /srv/of-{name}")

        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        subprocess.run(["bash", "-ec", SSH + routine], env={**lab.environment(), "PATH": path}, check=True)

        for name in mounts:
            assert [task["Node"] for task in swarm.running_tasks(name)] == ["w2"]
            assert swarm.ask(f"exec {name}.1 ls /srv").split() == [f"of-{name}"]
        assert "w1" not in [node["Hostname"] for node in swarm.rows("node ls")]
        swarm.ask("status --wait")
