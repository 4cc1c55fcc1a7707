"""Run the recipe for patching all hosts in docs/cluster.md, under requests and with real databases.

`make out/applications/built` builds the layers of their images.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from tests.applications.images import ETCD_OPTIONS, write_layout
from tests.applications.ledger import RECOVERY_S, cli
from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import running

PAGE = (Path(__file__).parents[2] / "docs/cluster.md").read_text()
HOSTS = ["m1", "w1", "w2"]
SSH = """
ssh() {
    local host=${1#root@}; shift
    if [ "$1" = reboot ]; then swarmnet lab shutdown $host && swarmnet lab boot $host
    else
        [[ $1 != apt-get* ]] || swarmnet exec etcdctl.1 \
            etcdctl --endpoints etcd:2379 --dial-timeout 1m --command-timeout 1m endpoint health || exit
        swarmnet lab exec $host -- bash -c "apt-get() { :; }; ${*/run/run/swarmnet}"
    fi
}
"""
"""Instead of patching a drained host, it checks that the other members of etcd have a quorum."""
CLIENT = "while :; do busybox nc -w 5 web 80 -e true && echo ok || echo failed; sleep 0.1; done"
MEMBER = """
echo 1 >>/witness/members
etcd --data-dir /data &
trap 'echo -1 >>/witness/members; kill $!; wait' TERM
wait $!
"""
PSQL = "psql -h db -U postgres -qAtc"
APP = f"""
{PSQL} 'insert into starts values (gen_random_uuid()) returning id' >>/witness/rows || exit
touch /run/ready
exec sleep 1d
"""
STARTING = "--health-start-period 10m --health-start-interval 1s"


def deploy(swarm, folder):
    """Create the services on the hosts to patch, and their clients on w3."""

    def create(name, options, script="", where="!=w3"):
        common = f"--network net --constraint node.hostname{where} --name {name}"
        witness = f"--mount type=bind,source={folder},target=/witness" if "/witness" in script else ""
        command = f"--entrypoint sh {options} -c {shlex.quote(script)}" if script else options
        cli(swarm, f"service create {common} {witness} {command}")

    for name in ("postgres", "etcd"):
        write_layout(folder / name, name)
        swarm.ask(f"image load --all {folder / name}")
    swarm.ask("network create net")
    create("web", "--replicas 3 host busybox httpd -f -p 80")
    create("db", f"--mount source=db,target=/var/lib/postgresql/data {STARTING} postgres")
    cli(swarm, "exec db.1 psql -U postgres -c 'create table starts (id uuid)'")
    check = f"--health-cmd 'test -e /run/ready' {STARTING}"
    create("app", f"--replicas 3 {check} --stop-signal TERM postgres", APP)
    members = "--stateful --replicas 3 --replicas-max-per-node 1 --mount source=etcd,target=/data"
    create("etcd", f"{members} {ETCD_OPTIONS} {STARTING} etcd", MEMBER)
    create("files", "--mount source=files,target=/srv host sleep 1d")
    create("etcdctl", "etcd sleep 1d", where="==w3")
    create("client", f"host sh -c {shlex.quote(CLIENT)}", where="==w3")


def nodes_of(swarm, service):
    return sorted(task["Node"] for task in swarm.running_tasks(service))


def volumes(swarm):
    return {(e["Name"], e["Node"], e["LastUsedBy"], e["LeftBehindBy"]) for e in swarm.rows("volume ls")}


@pytest.mark.timeout(1800)
def test_recipe_keeps_all_data_and_a_quorum_and_fails_no_request(tmp_path):
    (recipe,) = re.findall(r"## Patch all hosts.*?```sh\n(.*?)```", PAGE, re.DOTALL)
    with running(managers=1, workers=3, with_worker=True, logs=tmp_path / "logs") as lab:
        swarm = Swarm(lab)
        deploy(swarm, tmp_path)
        assert nodes_of(swarm, "app") == HOSTS, "one replica must share the database's host"
        swarm.ask("exec files.1 touch /srv/upload")
        swarm.ask("exec etcd.1 etcdctl --command-timeout 1m put colour green")
        eventually(lambda: "ok" in swarm.ask("service logs --raw client"), "a request succeeds", RECOVERY_S)
        requests, copies = swarm.ask("service logs --raw client"), volumes(swarm)
        (tmp_path / "members").write_text("")

        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        subprocess.run(["bash", "-c", SSH + recipe], env={**lab.environment(), "PATH": path}, check=True)

        assert volumes(swarm) == copies
        assert "upload" in swarm.ask("exec files.1 ls /srv")
        rows = (tmp_path / "rows").read_text().split()
        assert len(rows) >= 6, "each replica has moved"
        assert set(cli(swarm, f"exec app.1 {PSQL} 'select id from starts'").split()) >= set(rows)
        assert (tmp_path / "members").read_text().split() == ["-1", "1"] * 3, "one is down at a time"
        for slot in (1, 2, 3):
            assert "green" in swarm.ask(f"exec etcd.{slot} etcdctl --command-timeout 1m get colour")
        for service in ("db", "etcd", "files"):
            assert "Stateful" in swarm.ask(f"service inspect --pretty {service}")
        assert set(swarm.ask("service logs --raw client").removeprefix(requests).splitlines()) == {"ok"}
        assert nodes_of(swarm, "web") == HOSTS
