"""Debian's nginx, PostgreSQL and etcd, pulled from a registry and run on an encrypted network.

`make test-applications` builds their layers first.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests import registries
from tests.e2e.cli import run_cli
from tests.e2e.labs import Swarm, run_dir

from swarmnet.lab import running

pytestmark = [pytest.mark.applications, pytest.mark.kernel, pytest.mark.timeout(900)]

LAYERS = Path(__file__).parents[2] / "out/applications"
IMAGES = {
    "nginx": {"Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT"},
    "postgres": {
        "Entrypoint": ["/entrypoint"],
        "Cmd": ["postgres", "-c", "listen_addresses=*"],
        "Env": ["PATH=/usr/lib/postgresql/bin:/usr/bin", "PGDATA=/var/lib/postgresql/data"],
        "Volumes": {"/var/lib/postgresql/data": {}},
        "StopSignal": "SIGINT",
        "Healthcheck": {"Test": ["CMD", "pg_isready", "-U", "postgres"], "StartPeriod": 600 * 10**9},
    },
    "etcd": {"Cmd": ["etcd", "--data-dir", "/data"], "Volumes": {"/data": {}}},
}


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    folder = tmp_path_factory.mktemp("applications")
    for name, config in IMAGES.items():
        storage = registries.Storage(folder, f"library/{name}")
        layers = ((LAYERS / f"{each}.tar").read_bytes() for each in ("base", name))
        storage.tag("latest", storage.index(storage.image(*layers, config=config)))
    with pytest.MonkeyPatch.context() as patch:
        mirror = registries.use_lab_mirror(patch)
        with (
            running(managers=1, workers=2, logs=LAYERS / "logs") as lab,
            registries.serving(folder, mirror, partial(lab.popen, "m1")),
        ):
            made = Swarm(lab)
            made.ask("swarm update --dispatcher-heartbeat 30s")  # unpacking keeps the one CPU busy
            made.ask("network create --opt encrypted apps")
            yield made


@pytest.fixture(autouse=True)
def _remove_services(swarm: Swarm) -> Iterator[None]:
    yield
    print(swarm.ask("logs --tail 30"))
    swarm.ask(f"service rm {swarm.ask('service ls -q')}")


def cli(swarm: Swarm, command: str) -> str:
    result = run_cli(tuple(shlex.split(command)), run_dir=run_dir(swarm.lab, "m1"), context="default")
    assert result.status == 0, result.out + result.err
    return result.out


def create(swarm: Swarm, name: str, arguments: str) -> None:
    """Create a service whose tasks must start at the first attempt, and wait until they are healthy."""
    cli(swarm, f"service create --name {name} --network apps --restart-condition none {arguments}")


def test_nginx_serves_its_default_site_to_another_node(swarm: Swarm) -> None:
    create(swarm, "web", "--constraint node.hostname==w1 nginx")
    fetch = "busybox wget -qO- http://web"
    check = f"--health-cmd '{fetch}' --health-start-period 3m --health-start-interval 1s"
    create(swarm, "client", f"--constraint node.hostname==w2 {check} host sleep 900")
    assert "Welcome to nginx!" in cli(swarm, f"exec client.1 {fetch}")
    swarm.ask("encryption verify apps")


def test_postgres_changes_user_and_keeps_its_data(swarm: Swarm) -> None:
    create(
        swarm,
        "db",
        "--constraint node.hostname==w1 --mount source=db,target=/var/lib/postgresql/data postgres",
    )
    create(swarm, "psql", "--constraint node.hostname==w2 --no-healthcheck --entrypoint sleep postgres 900")
    query = "exec psql.1 psql -h db -U postgres -Atc"
    cli(swarm, f"{query} 'create table answers as select 42'")
    assert cli(swarm, "exec db.1 stat -c %U /var/lib/postgresql/data/postmaster.pid") == "postgres\n"
    swarm.ask("service update --force db")
    assert cli(swarm, f"{query} 'select * from answers'") == "42\n"


def test_etcd_members_find_each_other_before_they_are_healthy(swarm: Swarm) -> None:
    own = "etcd-{{.Task.Slot}}"
    settings = {
        "NAME": own,
        "INITIAL_CLUSTER": ",".join(f"etcd-{slot}=http://etcd-{slot}:2380" for slot in (1, 2, 3)),
        "INITIAL_ADVERTISE_PEER_URLS": f"http://{own}:2380",
        "ADVERTISE_CLIENT_URLS": f"http://{own}:2379",
        "LISTEN_PEER_URLS": "http://0.0.0.0:2380",
        "LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
        "HEARTBEAT_INTERVAL": "500",
        "ELECTION_TIMEOUT": "5000",
    }
    variables = " ".join(f"--env ETCD_{name}={value}" for name, value in settings.items())
    check = "--health-cmd 'etcdctl endpoint health' --health-start-period 3m"  # passes only with a quorum
    create(swarm, "etcd", f"--replicas 3 {check} {variables} etcd")
    assert {task["Node"] for task in swarm.running_tasks("etcd")} == {"w1", "w2"}
    cli(swarm, "exec etcd.1 etcdctl put colour green")
    for slot in (2, 3):
        read = f"exec etcd.1 etcdctl --endpoints etcd-{slot}:2379 get --print-value-only colour"
        assert cli(swarm, read) == "green\n"
