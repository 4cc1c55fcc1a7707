"""A PostgreSQL server that records its starts, and a client that records its acknowledged rows."""

from __future__ import annotations

import fcntl
import shlex
from pathlib import Path

from tests.e2e.cli import run_cli
from tests.e2e.labs import Swarm, run_dir
from tests.support.waiting import eventually

WITNESSED_POSTGRES = """
exec 9>>/witness/lock
if flock -n 9; then echo "alone on $NODE"; else echo "twice on $NODE"; fi >>/witness/starts
exec /entrypoint postgres -c 'listen_addresses=*'
"""
"""Every process of the server inherits a lock on a file that all hosts share, so any overlap shows."""
WRITER = r"""
server='host=ledger user=postgres connect_timeout=20 tcp_user_timeout=20000 keepalives_idle=5'
while sleep 1; do
  psql -qAt "$server" >>/witness/acknowledged <<END
insert into entries values (gen_random_uuid()) returning id \watch 0.1
END
done
"""
RECOVERY_S = 600


def cli(swarm: Swarm, command: str) -> str:
    result = run_cli(tuple(shlex.split(command)), run_dir=run_dir(swarm.lab, "m1"), context="default")
    assert result.status == 0, result.out + result.err
    return result.out


def witness_options(witness: Path) -> str:
    return f"--network apps --mount type=bind,source={witness},target=/witness --entrypoint sh"


class Ledger:
    """A running WITNESSED_POSTGRES with the DNS name `ledger`, and a writer on the other worker."""

    def __init__(self, swarm: Swarm, witness: Path, service: str) -> None:
        self._swarm, self._witness = swarm, witness
        (witness / "acknowledged").touch()
        (self.home,) = (task["Node"] for task in swarm.running_tasks(service))
        common = witness_options(witness)
        client = f"--no-healthcheck --stop-signal KILL postgres -c {shlex.quote(WRITER)}"
        cli(swarm, f"service create --name writer --constraint node.hostname!={self.home} {common} {client}")
        self.query("create table entries (id uuid primary key)")

    def is_running(self) -> bool:
        """Report whether a process of the server exists on any host."""
        with (self._witness / "lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def check(self, *, starts: int, new_rows: int = 20) -> None:
        """Wait for new rows. Then check all rows through a new connection, and all starts of the server."""
        wanted = len(self.acknowledged()) + new_rows
        eventually(lambda: len(self.acknowledged()) >= wanted, "new rows are acknowledged", RECOVERY_S)
        eventually(lambda: self._swarm.running_tasks("writer"), "the writer is reported", RECOVERY_S)
        assert not self.acknowledged() - set(self.query("select id from entries").split())
        assert self.starts() == [f"alone on {self.home}"] * starts
        assert self.is_running()

    def await_server(self) -> None:
        eventually(
            lambda: self.query("select 1"),
            "the server answers",
            RECOVERY_S,
            every_s=1,
            ignoring=(AssertionError,),
        )

    def starts(self) -> list[str]:
        return (self._witness / "starts").read_text().splitlines()

    def acknowledged(self) -> set[str]:
        return set((self._witness / "acknowledged").read_text().rpartition("\n")[0].split())

    def query(self, sql: str) -> str:
        return cli(self._swarm, f"exec writer.1 psql -h ledger -U postgres -Atc '{sql}'")
