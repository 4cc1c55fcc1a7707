"""PostgreSQL without any option of swarmnet's keeps every acknowledged row, as a process and in Docker.

The network is not encrypted, so this runs on the host's kernel. It prints the rows after each event.
"""

import re
from collections.abc import Iterator

import pytest
from tests.applications.images import write_archive
from tests.applications.ledger import Ledger, Witness, cli, describe_server, write_stack
from tests.e2e.labs import Swarm, run_cli_on
from tests.engine.storage_site import WORKERS, Site, running_site
from tests.support.waiting import eventually

pytestmark = [pytest.mark.applications, pytest.mark.timeout(2400)]

START_S = 180
CRON = {
    "image": "postgres",
    "entrypoint": ["sleep", "infinity"],
    "healthcheck": {"disable": True},
    "stop_signal": "SIGKILL",
    "volumes": ["data:/data"],
}


@pytest.fixture(params=["process", "container"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    write_archive(archive := folder / "postgres.tar", "postgres")
    with running_site(folder, with_engines=request.param == "container") as made:
        for engine in made.engines.values():
            engine.docker("load", "--input", str(archive))
        if not made.engines:
            made.swarm.ask(f"image load --all {archive}")
        archive.unlink()
        yield made


@pytest.fixture
def swarm(site: Site) -> Swarm:
    return site.swarm


class Shop:
    """The stack `shop`, whose database is on the busier worker and under continuous writes."""

    def __init__(self, site: Site, witness: Witness, data: str, order: str, **others: object) -> None:
        self._site, self._swarm, self._witness = site, site.swarm, witness
        self._server = describe_server(witness, data) | {"deploy": {"update_config": {"order": order}}}
        self._name, self._others, self._starts = "db", others, 0
        witness.forget_starts()
        self._deploy("--detach=false")
        self._ledger = Ledger(self._swarm, witness, "shop_db")
        self._home = self._ledger.home
        (self._other,) = set(WORKERS) - {self._home}
        pinned = f"--constraint node.hostname=={self._home}"
        self._swarm.ask(f"service create --name neighbour --replicas 3 {pinned} host sleep 1d")
        self._check(f"deployed on {data.rpartition('/')[2]}", restarted=True)

    def remove(self) -> None:
        self._swarm.ask(f"service rm {self._swarm.ask('service ls -q')}")
        eventually(lambda: not self._witness.is_running(), "the server has stopped")

    def stop_worker(self) -> None:
        self._site.lab.stop(self._home)
        self._await_wait()
        self._site.start(self._home)
        self._check("stopped worker", restarted=False)

    def partition(self) -> None:
        self._site.lab.partition([self._home], ["m1"])
        self._await_wait()
        self._ledger.await_rows()
        self._site.lab.heal()
        self._check("partition", restarted=False)

    def deploy_unchanged(self) -> None:
        self._deploy("--detach=false")
        self._check("unchanged file", restarted=False)

    def drain(self) -> None:
        self._swarm.ask(f"node update --availability drain --wait {self._home}")
        self._await_wait()
        self._swarm.ask(f"node update --availability active {self._home}")
        self._check("drain", restarted=True)

    def cut_power(self) -> None:
        self._site.lab.power_off(self._home)
        self._await_wait()
        self._site.boot(self._home)
        self._check("power cut", restarted=True)

    def update(self) -> None:
        self._swarm.ask(f"service update --detach --env-add RELEASE=2 shop_{self._name}")
        self._check("update", restarted=True)

    def rename(self) -> None:
        self._name = "pg"
        self._deploy()
        self._await_wait()
        self._ledger.check(starts=self._starts)
        self._deploy("--prune")
        self._check("rename", restarted=True)

    def check_cron(self) -> None:
        eventually(lambda: self._swarm.running_tasks("shop_cron"), "the cron service runs")
        files = (
            cli(self._swarm, "exec shop_cron.1 head -n3 /data/postmaster.pid"),
            cli(self._swarm, f"exec shop_{self._name}.1 head -n3 /var/lib/postgresql/data/postmaster.pid"),
        )
        assert files[0] == files[1]

    def retire_host(self) -> None:
        swarm, lab, archive = self._swarm, self._site.lab, self._witness.folder / "data.tar"
        path = swarm.ask(f"volume inspect --node {self._home} --format {{{{.Mountpoint}}}} shop_data").strip()
        swarm.ask(f"node update --availability drain --wait {self._home}")
        assert run_cli_on(lab, self._home, "swarm leave").status == 0
        eventually(lambda: "Down" in swarm.ask("node ls --format {{.Status}}"), "the node has left")
        refused = run_cli_on(lab, "m1", f"node rm {self._home}")
        assert (refused.status, "has the only current data of" in refused.err) == (1, True), refused.err
        swarm.ask(f"node rm --force {self._home}")
        swarm.ask("service rm neighbour")
        self._await_wait()

        lab.run(
            self._home, ["tar", "-cf", str(archive), "--numeric-owner", "-C", path, "."]
        ).check_returncode()
        job = f"--mode replicated-job --constraint node.hostname=={self._other} --no-healthcheck"
        mounts = (
            f"--mount source=shop_data,target=/data --mount type=bind,src={archive},dst=/data.tar,readonly"
        )
        swarm.ask(
            f"service create --name restore {job} {mounts} --entrypoint tar postgres -xf /data.tar -C /data"
        )
        swarm.ask("service rm restore")
        self._await_wait()
        self._witness.forget_starts()
        self._home = self._ledger.home = self._other
        self._starts = 0
        swarm.ask(f"volume choose --node {self._home} shop_data shop_{self._name}.1")
        self._check("retired host", restarted=True)

    def _deploy(self, options: str = "") -> None:
        write_stack(file := self._witness.folder / "stack.yml", {self._name: self._server, **self._others})
        self._swarm.ask(f"stack deploy --resolve-image never -c {file} {options} shop")

    def _await_wait(self) -> None:
        """Wait until `status` names the database's slot as waiting. Fail if a server starts instead."""

        def is_named() -> bool:
            assert self._witness.starts()[self._starts :] == []
            status = run_cli_on(self._site.lab, "m1", "status").out
            return bool(re.search(rf"problem +(stateful|volumes) .*shop_{self._name}\.1", status))

        eventually(is_named, "status names the waiting slot")

    def _check(self, event: str, *, restarted: bool) -> None:
        self._starts += restarted
        eventually(lambda: len(self._witness.starts()) >= self._starts, "the server starts", START_S)
        assert self._witness.starts() == [f"alone on {self._home}"] * self._starts
        self._swarm.ask(f"status --wait --wait-duration {START_S}s")
        print(f"{event}: {self._ledger.check(starts=self._starts)}")


def test_postgres_without_options_loses_no_row(site: Site, witness: Witness) -> None:
    for name in "own-directory", "shared-directory":
        site.make_directory(name)

    shop = Shop(site, witness, f"{site.disk}/own-directory", "stop-first")
    shop.update()
    shop.drain()
    shop.remove()

    shop = Shop(site, witness, f"{site.shared}/shared-directory", "stop-first")
    shop.stop_worker()
    shop.remove()

    shop = Shop(site, witness, "data", "start-first", cron=CRON)
    shop.check_cron()
    shop.stop_worker()
    shop.partition()
    shop.deploy_unchanged()
    shop.drain()
    shop.cut_power()
    shop.update()
    shop.rename()
    shop.check_cron()
    shop.retire_host()
    shop.check_cron()
