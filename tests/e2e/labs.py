"""Labs for tests: started as an operator starts them, looked at from outside."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.e2e.pauses import pauses
from tests.e2e.typed import Result, retire_soon, typed
from tests.timeouts import TIMEOUT_S

from swarmnet.cli.lab.instance import Lab
from swarmnet.core.limits import BOOTSTRAP_PORT, HEARTBEAT_PERIOD_S

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
_STAY: Final = ("sh", "-c", 'echo "$SWARMNET_LAB"; exec sleep infinity')
_FIND_INIT: Final = r"""
shim=$(sed -nE 's/.*3:pidl[0-9]+:([0-9]+)e.*/\1/p' /var/lib/swarmnet/worker/tasks/$0/status)
init=$(cat /proc/$shim/task/$shim/children)
"""


@contextmanager
def running(logs: Path, *options: str) -> Iterator[Lab]:
    """A lab in this kernel, from when its swarm is ready; ended by SIGTERM."""
    argv = [SWARMNET, "lab", "run", "--kernel", "host", "--logs", str(logs), *options, "--", *_STAY]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        file = process.stdout.readline().strip()
        try:
            assert file, process.stderr.read()
            yield Lab.load(file)
        finally:
            process.terminate()


def run_dir(lab: Lab, host: str) -> str:
    """The host's /run/swarmnet, seen from here."""
    return f"{lab.root()}{lab.run_dir(host)}"


def typed_on(lab: Lab, host: str, command: str) -> Result:
    """What `swarmnet` says to the command on a host of the lab."""
    return typed(tuple(command.split()), run_dir=run_dir(lab, host), context="default")


class Swarm:
    """The command line, typed on a lab's managers."""

    def __init__(self, lab: Lab, manager: str = "m1") -> None:
        self.lab = lab
        self.manager = manager

    def retire_soon(self) -> None:
        retire_soon(run_dir(self.lab, self.manager))

    def clear(self) -> None:
        """Takes away what users have made; returns when all nodes are ready."""
        for what in ("service", "network", "secret", "config"):
            if ids := self.ask(f"{what} ls -q").split():
                self.ask(f"{what} rm {' '.join(ids)}")
        self.ask(f"swarm update --dispatcher-heartbeat {HEARTBEAT_PERIOD_S:.0f}s")
        hosts = sorted(host.name for host in self.lab.hosts if host.kind != "bare")

        def is_whole() -> bool:
            rows = self.rows("node ls")
            ready = sorted(row["Hostname"] for row in rows if row["Status"] == "Ready")
            for row in rows:
                if ready == hosts and row["Status"] == "Down":
                    self.ask(f"node rm {row['ID']}")
            return ready == hosts

        eventually(is_whole, "all nodes are ready")

    def ask(self, command: str) -> str:
        """What the command prints, which has to succeed."""
        result = typed_on(self.lab, self.manager, command)
        assert result.status == 0, result.out + result.err
        return result.out

    def rows(self, command: str) -> list[Mapping[str, str]]:
        return [json.loads(line) for line in self.ask(f"{command} --format json --no-trunc").splitlines()]

    def running_tasks(self, service: str) -> list[Mapping[str, str]]:
        rows = self.rows(f"service ps {service}")
        return [row for row in rows if row["CurrentState"].startswith("Running")]

    def in_task(self, task: Mapping[str, str], argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return self.lab.run(task["Node"], argv, namespace=sandbox_namespace(task))

    def as_task(self, task: Mapping[str, str], argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
        """With the task's own files, names and network."""
        script = f'{_FIND_INIT} exec nsenter --target $init --mount --net --uts -- "$@"'
        return self.lab.run(task["Node"], ["sh", "-c", script, task["ID"], *argv])

    def join(self, host: str) -> None:
        """A worker that has left."""
        token, address = self.ask("swarm join-token -q worker").strip(), self.lab.host(self.manager).address
        joined = typed_on(self.lab, host, f"swarm join --token {token} {address}:{BOOTSTRAP_PORT}")
        assert joined.status == 0, joined.err

    def kill_task(self, task: Mapping[str, str]) -> None:
        """As if it had died by itself."""
        self.lab.run(task["Node"], ["sh", "-c", f"{_FIND_INIT} kill -9 $init", task["ID"]])

    def addresses_of(self, name: str, task: Mapping[str, str]) -> set[str]:
        """What the C library finds in the task."""
        lines = self.as_task(task, ["getent", "ahostsv4", name]).stdout.splitlines()
        return {line.split()[0] for line in lines}

    def attached(self, host: str, network: str) -> bool:
        """Whether the host has a part of that network."""
        (id_,) = (row["ID"] for row in self.rows("network ls") if row["Name"] == network)
        return f"sn-{id_[:12]}" in self.lab.run(host, ["ls", "/run/swarmnet/netns"]).stdout

    def reaches(self, client: Mapping[str, str], server: Mapping[str, str]) -> bool:
        return self.in_task(client, ["ping", "-c", "1", "-W", "1", address(server)]).returncode == 0


def address(task: Mapping[str, str]) -> str:
    return task["Addresses"].split("/")[0]


def sandbox_namespace(task: Mapping[str, str]) -> str:
    return f"/run/swarmnet/netns/t-{task['ID'][:12]}"


def eventually(condition: Callable[[], object], what: str, patience_s: float = TIMEOUT_S) -> None:
    """Asks until it holds; fails with `what` at the deadline."""
    deadline, pause_s = time.monotonic() + patience_s, pauses()
    while not condition():
        assert time.monotonic() < deadline, f"not within {patience_s:.0f} s: {what}"
        time.sleep(next(pause_s))
