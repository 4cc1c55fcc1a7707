"""Helpers that operate a lab's swarm through the CLI, from outside the lab."""

import json
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.e2e.cli import Result, run_cli, shorten_retire_grace
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.timeouts import outlast_timeouts
from swarmnet.core.limits import BOOTSTRAP_PORT, HEARTBEAT_PERIOD_S
from swarmnet.lab import Lab

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
_FIND_INIT: Final = r"""
shim=$(sed -nE 's/.*3:pidl[0-9]+:([0-9]+)e.*/\1/p' /var/lib/swarmnet/worker/tasks/$0/status)
init=$(cat /proc/$shim/task/$shim/children)
"""


def run_dir(lab: Lab, host: str) -> str:
    """Return the path of the host's /run/swarmnet as seen from outside the lab."""
    return str(lab.run_dir(host))


def run_cli_on(lab: Lab, host: str, command: str) -> Result:
    """Run a `swarmnet` command against a host of the lab and return its result."""
    return run_cli(tuple(command.split()), run_dir=run_dir(lab, host), context="default")


class Swarm:
    """A lab's swarm, operated through the CLI on one of its managers."""

    def __init__(self, lab: Lab, manager: str = "m1") -> None:
        self.lab = lab
        self.manager = manager

    def shorten_retire_grace(self) -> None:
        shorten_retire_grace(run_dir(self.lab, self.manager))

    def clear(self) -> None:
        """Remove all services, networks, secrets and configs, and wait until all nodes are ready."""
        for what in ("service", "network", "secret", "config"):
            if ids := self.ask(f"{what} ls -q").split():
                self.ask(f"{what} rm {' '.join(ids)}")
        self.ask(f"swarm update --dispatcher-heartbeat {HEARTBEAT_PERIOD_S:.0f}s")
        hosts = sorted(host.name for host in self.lab.hosts if host.kind != "bare")

        def all_ready() -> bool:
            rows = self.rows("node ls")
            ready = sorted(row["Hostname"] for row in rows if row["Status"] == "Ready")
            for row in rows:
                if ready == hosts and row["Status"] == "Down":
                    self.ask(f"node rm {row['ID']}")
            return ready == hosts

        eventually(all_ready, "all nodes are ready")

    def ask(self, command: str) -> str:
        """Run a CLI command, assert that it succeeds, and return its output."""
        result = run_cli_on(self.lab, self.manager, command)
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
        """Run a command in the task's mount, network and UTS namespaces."""
        script = f'{_FIND_INIT} exec nsenter --target $init --mount --net --uts -- "$@"'
        return self.lab.run(task["Node"], ["sh", "-c", script, task["ID"], *argv])

    def join(self, host: str) -> None:
        """Join the worker on `host` to the swarm again after it left."""
        token, address = self.ask("swarm join-token -q worker").strip(), self.lab.host(self.manager).address
        joined = run_cli_on(self.lab, host, f"swarm join --token {token} {address}:{BOOTSTRAP_PORT}")
        assert joined.status == 0, joined.err

    def kill_task(self, task: Mapping[str, str]) -> None:
        """Kill the task's init process to simulate a crash."""
        self.lab.run(task["Node"], ["sh", "-c", f"{_FIND_INIT} kill -9 $init", task["ID"]])

    def addresses_of(self, name: str, task: Mapping[str, str]) -> set[str]:
        """Resolve `name` inside the task with the C library and return its IPv4 addresses."""
        lines = self.as_task(task, ["getent", "ahostsv4", name]).stdout.splitlines()
        return {line.split()[0] for line in lines}

    def attached(self, host: str, network: str) -> bool:
        """Report whether `host` has a network namespace for `network`."""
        (id_,) = (row["ID"] for row in self.rows("network ls") if row["Name"] == network)
        return f"sn-{id_[:12]}" in self.lab.run(host, ["ls", "/run/swarmnet/netns"]).stdout

    def reaches(self, client: Mapping[str, str], server: Mapping[str, str]) -> bool:
        return self.in_task(client, ["ping", "-c", "1", "-W", "1", address(server)]).returncode == 0


class PatientSwarm(Swarm):
    """A swarm that repeats a command after a timeout of its daemons, as the demo does."""

    def ask(self, command):
        def attempt():
            result = run_cli(
                tuple(shlex.split(command)),
                run_dir=run_dir(self.lab, self.manager),
                context="default",
                error_codes="1",
            )
            return result.status, result.out + result.err if result.status else result.out

        status, output = outlast_timeouts(attempt)
        assert status == 0, output
        return output


def address(task: Mapping[str, str]) -> str:
    return task["Addresses"].split("/")[0]


def sandbox_namespace(task: Mapping[str, str]) -> str:
    return f"/run/swarmnet/netns/t-{task['ID'][:12]}"
