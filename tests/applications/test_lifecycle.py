"""PostgreSQL in a stack keeps every acknowledged row through everyday commands and the backup recipe."""

import re
import subprocess
from pathlib import Path

import pytest
from tests.applications.ledger import RECOVERY_S, Ledger, Witness, cli, describe_server, write_stack
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

pytestmark = [pytest.mark.applications, pytest.mark.kernel, pytest.mark.timeout(2400)]

PAGE = Path(__file__).parents[2] / "docs/volume-backups.md"
STOP, START = "1. Stop the service", "3. Start the service"


def commands_under(heading: str) -> str:
    """Return the code of one section of the recipe."""
    section = PAGE.read_text().split(f"# {heading}\n")[1].partition("\n#")[0]
    lines = re.findall(r"^    (.*)", section, re.MULTILINE)
    assert lines, heading
    return "\n".join(lines)


class Shop:
    """The stack `shop`. No constraint holds its database, whose node is always the busiest."""

    def __init__(self, swarm: Swarm, witness: Witness) -> None:
        self._swarm, self._witness, self._folder = swarm, witness, witness.folder
        self._deploy("old", "--detach=false")
        self._ledger = Ledger(swarm, witness, "shop_old")
        self._starts = 0
        self._job = ""
        home = f"--constraint node.hostname=={self._ledger.home}"
        swarm.ask(f"service create --name ballast --replicas 3 {home} host sleep 1d")
        self._check_restarted()

    def rename(self) -> None:
        self._deploy("db")

        def waits_for_old_service() -> bool:
            tasks = self._swarm.rows("service ps shop_db")
            return any(e["CurrentState"].startswith("Pending") and "shop_old" in e["Error"] for e in tasks)

        eventually(waits_for_old_service, "the renamed service waits", RECOVERY_S)
        self._ledger.check(starts=self._starts)
        self._deploy("db", "--prune")
        self._check_restarted()

    def redeploy(self) -> None:
        self._swarm.ask("stack rm shop")
        self._deploy("db")
        self._check_restarted()

    def rejoin(self) -> None:
        swarm, home = self._swarm, self._ledger.home
        (old,) = (node["ID"] for node in swarm.rows("node ls") if node["Hostname"] == home)
        left = run_cli_on(swarm.lab, home, "swarm leave --force")
        assert left.status == 0, left.err
        swarm.join(home)
        swarm.ask(f"node rm {old}")
        self._check_restarted()
        swarm.ask(f"node update --accept-name {home}")
        eventually(lambda: len(swarm.running_tasks("ballast")) == 3, "the ballast is back", RECOVERY_S)

    def restore_swarm(self) -> None:
        swarm, passphrase = self._swarm, self._folder / "passphrase"
        passphrase.write_text("the passphrase of this test")
        backup = f"--passphrase-file {passphrase} {self._folder}/swarm.backup"
        swarm.ask(f"swarm backup {backup}")
        swarm.ask("swarm leave --force")
        swarm.ask(f"swarm restore --keep-workers {backup}")
        swarm.ask(f"status --wait --wait-duration {RECOVERY_S}s")
        self._ledger.check(starts=self._starts)
        swarm.ask("service update --detach --force shop_db")
        self._check_restarted()

    def dump(self) -> None:
        rows = self._ledger.acknowledged()
        self._follow("Without stopping a database")
        assert rows <= set((self._folder / "dump.sql").read_text().split())

    def back_up(self) -> None:
        """Refuse new rows until the last restore, so that the archive has all acknowledged ones."""
        self._ledger.query("alter table entries add constraint closed check (false) not valid")
        self._follow(STOP, "Back up")

    def restore_bad_archives(self) -> None:
        archive = self._folder / "data.tar.gz"
        whole, files = archive.read_bytes(), self._files()
        archive.unlink()
        assert self._run("Restore").returncode
        for damaged in (b"", whole[: len(whole) // 2], whole[:-8] + bytes(8)):  # the last has a bad checksum
            archive.write_bytes(damaged)
            assert self._run("Restore").returncode
        assert self._files() == files
        archive.write_bytes(whole)
        self._follow(START)
        self._check_restarted(new_rows=0)

    def restore_volume(self) -> None:
        self._ledger.query("drop table entries")
        self._follow(STOP, "Restore", START)
        self._check_restarted(new_rows=0)

    def lose_host(self) -> None:
        self._swarm.lab.power_off(self._ledger.home)
        self._follow("After the host was lost")
        (self._ledger.home,) = {"w1", "w2"} - {self._ledger.home}
        self._witness.forget_starts()
        self._starts = 0
        self._follow(STOP, "Restore", START)
        self._check_restarted(new_rows=0)
        self._ledger.query("alter table entries drop constraint closed")
        self._ledger.check(starts=self._starts)

    def _deploy(self, name: str, options: str = "") -> None:
        write_stack(file := self._folder / "stack.yml", {name: describe_server(self._witness, "data")})
        self._swarm.ask(f"stack deploy -c {file} {options} shop")

    def _check_restarted(self, new_rows: int = 20) -> None:
        self._starts += 1
        eventually(lambda: len(self._witness.starts()) >= self._starts, "the server starts", RECOVERY_S)
        assert self._witness.starts()[-1] == f"alone on {self._ledger.home}"
        self._ledger.await_server()
        self._ledger.check(starts=self._starts, new_rows=new_rows)

    def _files(self) -> list[str]:
        return sorted(
            cli(self._swarm, f"exec {self._job} find /data -printf '%p %i %s %U %m\n'").splitlines()
        )

    def _follow(self, *headings: str) -> None:
        for heading in headings:
            result = self._run(heading)
            assert result.returncode == 0, f"{heading}: {result.stdout}{result.stderr}"
            self._job = result.stdout.splitlines()[-1]

    def _run(self, heading: str) -> subprocess.CompletedProcess[str]:
        """Run a section of the recipe on the manager. The last line of the output is the variable `job`."""
        script = (
            f"cd {self._folder}",
            commands_under("Back up a volume"),
            f"image=postgres node={self._ledger.home} job={self._job}",
            "trap 'echo $job' EXIT",
            commands_under(heading),
        )
        return self._swarm.lab.run("m1", ["sh", "-ec", "\n".join(script)], timeout_s=RECOVERY_S)


def test_postgres_loses_no_row_to_everyday_commands(swarm: Swarm, witness: Witness) -> None:
    shop = Shop(swarm, witness)
    shop.rename()
    shop.redeploy()
    shop.rejoin()
    shop.restore_swarm()
    shop.dump()
    shop.back_up()
    shop.restore_bad_archives()
    shop.restore_volume()
    swarm.ask("encryption verify apps")
    shop.lose_host()
