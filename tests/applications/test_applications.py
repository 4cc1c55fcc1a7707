"""Debian's nginx, PostgreSQL and etcd, pulled from a registry and run on an encrypted network.

`make test-applications` builds their layers first.
"""

import shlex
from pathlib import Path

import pytest
from tests.applications.images import ETCD_OPTIONS, PostgresClient
from tests.applications.ledger import RECOVERY_S, WITNESSED_POSTGRES, Ledger, Witness, cli, witness_options
from tests.e2e.labs import Swarm
from tests.support.port_forwarding import forwarding
from tests.support.waiting import eventually

pytestmark = [pytest.mark.applications, pytest.mark.kernel, pytest.mark.timeout(900)]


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


def test_psql_and_pg_dump_work_through_port_forward(swarm: Swarm, tmp_path: Path) -> None:
    create(swarm, "private", "--constraint node.hostname==w1 postgres postgres -c listen_addresses=127.0.0.1")
    client = PostgresClient(tmp_path / "root")
    rows = "".join(f"{number:0100}\n" for number in range(50_000))
    (tmp_path / "root/rows").write_text(rows)
    with forwarding(swarm.lab, "m1", "private", 5432) as forward:
        load = ("-c", "create table lines (line text)", "-c", r"\copy lines from /rows")
        loaded = swarm.lab.run("m1", [*client.command("psql", forward.port), *load], timeout_s=RECOVERY_S)
        assert "COPY 50000" in loaded.stdout, loaded.stderr
        dump = swarm.lab.run("m1", client.command("pg_dump", forward.port), timeout_s=RECOVERY_S)
    assert (dump.returncode, rows in dump.stdout) == (0, True), dump.stderr


def test_etcd_members_find_each_other_before_they_are_healthy(swarm: Swarm) -> None:
    create(swarm, "etcd", f"--replicas 3 {ETCD_OPTIONS} --health-start-period 3m etcd")
    assert {task["Node"] for task in swarm.running_tasks("etcd")} == {"w1", "w2"}
    cli(swarm, "exec etcd.1 etcdctl put colour green")
    for slot in (2, 3):
        read = f"exec etcd.1 etcdctl --endpoints etcd-{slot}:2379 get --print-value-only colour"
        assert cli(swarm, read) == "green\n"


# The last test of the lab, because the power cut also ends the registry.
@pytest.mark.timeout(2400)
def test_postgres_loses_no_row_and_never_runs_twice(swarm: Swarm, witness: Witness) -> None:
    data = "--mount source=ledger,target=/var/lib/postgresql/data --env NODE={{.Node.Hostname}}"
    server = f"postgres -c {shlex.quote(WITNESSED_POSTGRES)}"
    cli(swarm, f"service create --name ledger {witness_options(witness, read_only=True)} {data} {server}")
    lab, ledger = swarm.lab, Ledger(swarm, witness, "ledger")
    home = ledger.home
    # These tasks make the other worker the scheduler's first choice.
    swarm.ask(f"service create --name ballast --replicas 2 --constraint node.hostname=={home} host sleep 1d")
    ledger.check(starts=1)

    swarm.ask("service update --env-add RELEASE=2 ledger")
    ledger.check(starts=2)

    def waits_for_home() -> bool:
        tasks = swarm.rows("service ps ledger")
        return any(task["CurrentState"].startswith("Pending") and home in task["Error"] for task in tasks)

    swarm.ask(f"node update --availability drain {home}")
    eventually(lambda: waits_for_home() and not witness.is_running(), "the task waits", RECOVERY_S)
    swarm.ask(f"node update --availability active {home}")
    ledger.check(starts=3)

    def is_down() -> bool:
        return any((node["Hostname"], node["Status"]) == (home, "Down") for node in swarm.rows("node ls"))

    (task,) = swarm.running_tasks("ledger")
    lab.partition([home], ["managers"])
    eventually(lambda: is_down() and not swarm.running_tasks("ledger"), "it is unreachable", RECOVERY_S)
    ledger.check(starts=3, new_rows=450)  # at least 45 s, so that a delayed cut-off shows too
    lab.heal()
    eventually(lambda: swarm.running_tasks("ledger"), "the task is adopted", RECOVERY_S)
    assert [each["ID"] for each in swarm.running_tasks("ledger")] == [task["ID"]]
    ledger.check(starts=3)

    lab.shutdown(home)
    assert not witness.is_running()
    lab.boot(home)
    ledger.check(starts=4)

    others = [host.name for host in lab.hosts if host.name != home]
    lab.power_off(home, *others)
    assert not witness.is_running()
    lab.boot(*others)
    eventually(is_down, "the late host is marked down", RECOVERY_S, ignoring=(AssertionError,))
    lab.boot(home)
    ledger.check(starts=5)
    swarm.ask("encryption verify apps")
