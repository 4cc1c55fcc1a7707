"""A PostgreSQL server that records its starts, and a client that records its acknowledged rows."""

import fcntl
import json
import os
import shlex
from pathlib import Path

from tests.e2e.cli import run_cli
from tests.e2e.labs import Swarm, run_dir
from tests.support.waiting import eventually

WITNESSED_POSTGRES = """
exec 9</witness/lock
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


def describe_server(witness: Witness, data: str) -> dict[str, object]:
    """Return WITNESSED_POSTGRES as a service of a stack file. `data` is a volume or a directory."""
    return {
        "image": "postgres",
        "entrypoint": ["sh", "-c", WITNESSED_POSTGRES.replace("$", "$$")],
        "environment": {"NODE": "{{.Node.Hostname}}"},
        "networks": {"apps": {"aliases": ["ledger"]}},
        "volumes": [f"{data}:/var/lib/postgresql/data", f"{witness.folder}:/witness:ro"],
    }


def write_stack(file: Path, services: dict[str, object]) -> None:
    """Write a stack file with the volume `data`."""
    stack = {"services": services, "networks": {"apps": {"external": True}}, "volumes": {"data": {}}}
    file.write_text(json.dumps(stack))


def cli(swarm: Swarm, command: str) -> str:
    result = run_cli(tuple(shlex.split(command)), run_dir=run_dir(swarm.lab, "m1"), context="default")
    assert result.status == 0, result.out + result.err
    return result.out


class Witness:
    """The directory in which WITNESSED_POSTGRES reports its starts.

    A writable mount would itself keep the server on its node, so it writes to a pipe in a read-only one.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "lock").touch()
        os.mkfifo(folder / "starts")
        self._pipe = open(os.open(folder / "starts", os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0)  # noqa: SIM115
        self._received = b""

    def close(self) -> None:
        self._pipe.close()

    def starts(self) -> list[str]:
        self._received += self._pipe.read() or b""
        return self._received.decode().splitlines()

    def forget_starts(self) -> None:
        self.starts()
        self._received = b""

    def is_running(self) -> bool:
        """Report whether a process of the server exists on any host."""
        with (self.folder / "lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False


def witness_options(witness: Witness, *, read_only: bool) -> str:
    mount = f"type=bind,source={witness.folder},target=/witness{',readonly' * read_only}"
    return f"--network apps --mount {mount} --entrypoint sh"


class Ledger:
    """A running WITNESSED_POSTGRES with the DNS name `ledger`, and a writer on the other worker."""

    def __init__(self, swarm: Swarm, witness: Witness, service: str) -> None:
        self._swarm, self._witness = swarm, witness
        (witness.folder / "acknowledged").write_text("")
        (self.home,) = (task["Node"] for task in swarm.running_tasks(service))
        common = witness_options(witness, read_only=False)
        client = f"--no-healthcheck --stop-signal KILL postgres -c {shlex.quote(WRITER)}"
        cli(swarm, f"service create --name writer --constraint node.hostname!={self.home} {common} {client}")
        self.query("create table entries (id uuid primary key)")

    def await_rows(self, count: int = 20) -> None:
        wanted = len(self.acknowledged()) + count
        eventually(lambda: len(self.acknowledged()) >= wanted, "new rows are acknowledged", RECOVERY_S)

    def check(self, *, starts: int, new_rows: int = 20) -> str:
        """Wait for new rows. Then check all rows through a new connection, and all starts of the server."""
        self.await_rows(new_rows)
        eventually(lambda: self._swarm.running_tasks("writer"), "the writer is reported", RECOVERY_S)
        acknowledged = self.acknowledged()
        found = acknowledged & set(self.query("select id from entries").split())
        assert len(found) == len(acknowledged)
        assert self._witness.starts() == [f"alone on {self.home}"] * starts
        assert self._witness.is_running()
        return f"{len(acknowledged)} rows acknowledged, {len(found)} found"

    def await_server(self) -> None:
        eventually(
            lambda: self.query("select 1"),
            "the server answers",
            RECOVERY_S,
            every_s=1,
            ignoring=(AssertionError,),
        )

    def acknowledged(self) -> set[str]:
        return set((self._witness.folder / "acknowledged").read_text().rpartition("\n")[0].split())

    def query(self, sql: str) -> str:
        return cli(self._swarm, f"exec writer.1 psql -h ledger -U postgres -Atc '{sql}'")
