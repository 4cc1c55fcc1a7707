"""The lab swarm of one drill: operator commands, host faults, and checks of the outcome.

A drill injects faults (`disconnect`, `kill`), calls `start_clock`, and runs recovery commands with `on`.
`await_recovery` then waits until the swarm accepts changes and all tasks run, and records any acknowledged
change that was lost and any task that runs twice.
"""

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Final

from tests.e2e.cli import Result
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import Lab, running

TIMEOUT_S: Final = 600.0  # only a failing drill waits this long
_SLEEP: Final = "sleep 86417"
"""The command of every task. Task processes are counted by it."""
_LIST_EPOCHS: Final = "od -An -j32 -w40 -tu8 --endian=big | cut -c-21"
"""Prints the epoch numbers in a worker's file of pair keys, without the keys."""
_READY: Final = {"Ready"}
_TRANSIENT: Final = (
    "the connection to the manager is closed",
    "the manager ended the connection",
    "the manager did not answer in time",
    "Try again in a moment",
    "Retry, or try another manager",
    "Retry with a longer timeout",
    "does not have a leader",
)
"""Parts of the errors with which a command may fail during a leader election."""


@dataclass
class Outcome:
    """The result of a drill. `replaced` counts tasks replaced while their processes were alive."""

    writable_s: float = 0.0
    tasks_s: float = 0.0
    replaced: int = 0
    lost: list[str] = field(default_factory=list)
    twice: int = 0


class RetryingSwarm(Swarm):
    """A swarm whose commands are retried after transient errors."""

    def ask(self, command: str) -> str:
        """Run a command that must eventually succeed, and return its output."""
        result = run_cli_on(self.lab, self.manager, command)

        def settled() -> bool:
            nonlocal result
            if result.status and any(each in result.err for each in _TRANSIENT):
                result = run_cli_on(self.lab, self.manager, command)
                return False
            return True

        eventually(settled, f"{self.manager} answers `{command}`", TIMEOUT_S)
        assert result.status == 0, result.out + result.err
        return result.out


class Stage:
    """A lab swarm with one service, `web`. All of the drill's networks have the same options."""

    def __init__(self, lab: Lab, options: str, tasks: int) -> None:
        self.lab = lab
        self.outcome = Outcome()
        self.workers = [host.name for host in lab.of_kind("worker")]
        self._encrypted = "encrypted" in options
        self._options = options
        self._count = tasks
        self._tasks: Mapping[str, str] = {}
        self._acknowledged: set[str] = set()
        self._in_backup: set[str] = set()
        self._keys: set[tuple[str, str]] = set()
        self._began = time.monotonic()

    # Operator commands

    def on(self, host: str, command: str) -> str:
        """Run a command on a host, retrying transient errors, and return its output."""
        return RetryingSwarm(self.lab, host).ask(command)

    def attempt(self, host: str, command: str) -> Result:
        return run_cli_on(self.lab, host, command)

    def create_network(self, host: str, name: str) -> bool:
        """Try to create a network, and report success. An acknowledged network must survive the drill."""
        done = self.attempt(host, f"network create {self._options}{name}").status == 0
        self._acknowledged |= {name} if done else set()
        return done

    def record_backup(self) -> None:
        """Record which changes the backup holds. A restore is expected to lose later ones."""
        self._in_backup = set(self._acknowledged)

    def record_restore(self) -> None:
        self._acknowledged = set(self._in_backup)

    # Host faults

    def disconnect(self, *hosts: str) -> None:
        """Disconnect hosts, so that packets to them are dropped silently."""
        for host in hosts:
            self.lab.disconnect(host)

    def reconnect(self, *hosts: str) -> None:
        for host in hosts:
            self.lab.connect(host)

    def kill(self, *hosts: str) -> None:
        for host in hosts:
            self.lab.kill(host)

    def start(self, *hosts: str) -> None:
        for host in hosts:
            self.lab.start(host, wait=False)

    def shell(self, host: str, script: str) -> str:
        ran = self.lab.run(host, ["sh", "-ec", script], timeout_s=TIMEOUT_S)
        assert ran.returncode == 0, f"{script}: {ran.stderr}"
        return ran.stdout

    # Checks

    def deploy(self) -> None:
        """Create the network and the service, and wait until all tasks run and reach each other."""
        eventually(
            lambda: self.create_network("m1", "net") or self._exists("network net"), "a network", TIMEOUT_S
        )
        service = f"service create -q --name web --replicas {self._count} --network net host {_SLEEP}"
        eventually(
            lambda: self.attempt("m1", service).status == 0 or self._exists("service web"),
            "a service",
            TIMEOUT_S,
        )
        self.record_keys("m1")
        self._await_tasks(RetryingSwarm(self.lab))
        self._tasks = self._running(RetryingSwarm(self.lab))

    def _exists(self, what: str) -> bool:
        """Report whether an object exists, as it may after a command whose response was lost."""
        noun, name = what.split()
        return self.attempt("m1", f"{noun} inspect {name}").status == 0

    def until(self, host: str, command: str, expected: str) -> str:
        """Repeat a command until its output contains `expected`, and return that output."""
        output = ""

        def matches() -> bool:
            nonlocal output
            result = self.attempt(host, command)
            output = result.out + result.err
            return expected in output

        eventually(matches, f"`{command}` on {host} prints: {expected}", TIMEOUT_S)
        return output

    def record_keys(self, host: str) -> bool:
        """Record each scope's epoch numbers, and report whether none of them was seen before."""
        rows = RetryingSwarm(self.lab, host).rows("key ls")
        keys = {(row["Name"], number) for row in rows for number in row["Epochs"].split(",")}
        new = keys.isdisjoint(self._keys)
        self._keys |= keys
        return new

    def start_clock(self) -> None:
        """Start measuring the recovery time."""
        self._began = time.monotonic()

    def await_recovery(self, host: str) -> None:
        """Wait until the manager on `host` reports a working swarm, and record the outcome."""
        names = (f"after-{number}" for number in count())  # a change may succeed without a response
        eventually(
            lambda: self.create_network(host, next(names)), f"the swarm can be changed on {host}", TIMEOUT_S
        )
        self.outcome.writable_s = round(time.monotonic() - self._began, 1)
        swarm = RetryingSwarm(self.lab, host)
        self._await_tasks(swarm)
        self.outcome.tasks_s = round(time.monotonic() - self._began, 1)
        self.outcome.replaced = len(self._tasks.keys() - self._running(swarm).keys())
        self.outcome.lost = sorted(self._acknowledged - {row["Name"] for row in swarm.rows("network ls")})
        eventually(lambda: self._processes() == self._count, "each task runs once", TIMEOUT_S)
        self.outcome.twice = max(self._processes() - self._count, 0)

    def await_forward_secrecy(self, host: str) -> None:
        """Wait until the workers of an encrypted drill have a pair key for the only epoch of `net`."""
        swarm = RetryingSwarm(self.lab, host)

        def has_pair_keys() -> bool:
            (key,) = (row for row in swarm.rows("key ls") if row["Name"] == "net")
            script = f"find /run/swarmnet -name '{key['ID']}*.keys' | xargs -r {_LIST_EPOCHS}"
            saved = (self.shell(each, script) for each in set(self._running(swarm).values()))
            return all(key["Epochs"] in each.split() for each in saved)

        if self._encrypted:
            eventually(has_pair_keys, "no worker encrypts with its boot key", TIMEOUT_S)

    def _await_tasks(self, swarm: Swarm) -> None:
        def all_run() -> bool:
            """List the tasks again each time, because one may have been replaced."""
            workers = {row["Status"] for row in swarm.rows("node ls --filter role=worker")}
            tasks = swarm.running_tasks("web")
            if workers != _READY or len(tasks) != self._count or not self._keys_in_use(swarm):
                return False
            return all(swarm.reaches(tasks[0], other) for other in tasks[1:])

        eventually(all_run, "all workers are ready, all tasks run and reach each other", TIMEOUT_S)

    def _keys_in_use(self, swarm: Swarm) -> bool:
        """Report whether all kernels send with the newest key. Traffic stops soon with an older one."""
        if not self._encrypted:
            return True
        (newest,) = (row["Epoch"] for row in swarm.rows("key ls") if row["Name"] == "net")
        tunnels = map(json.loads, swarm.ask("encryption status --format json net").splitlines())
        return {each["Epoch"] for each in tunnels if each["Sending"] == "true"} <= {f"{newest} *"}

    def _running(self, swarm: Swarm) -> dict[str, str]:
        return {row["ID"]: row["Node"] for row in swarm.running_tasks("web")}

    def _processes(self) -> int:
        """Count the task processes of all hosts, which share the lab's PID namespace."""
        wanted = _SLEEP.replace(" ", "\0").encode() + b"\0"
        running = 0
        for cmdline in Path(f"{self.lab.root()}/proc").glob("[0-9]*/cmdline"):
            try:
                running += cmdline.read_bytes() == wanted
            except OSError:  # the process has just exited
                continue
        return running


@contextmanager
def stage(
    logs: Path, managers: int, workers: int, *, encrypted: bool, hosts: Sequence[str] = ()
) -> Iterator[Stage]:
    """Yield a stage in a new lab, with two tasks per worker, or one if there are four or more workers."""
    options = "--driver overlay " + ("--opt encrypted " if encrypted else "")
    with running(managers=managers, workers=workers, hosts=hosts, logs=logs) as lab:
        made = Stage(lab, options, tasks=2 * workers if workers < 4 else workers)
        made.deploy()
        yield made


def as_line(drill: str, network: str, outcome: Outcome) -> str:
    return json.dumps(
        {
            "drill": drill,
            "network": network,
            "writable_s": outcome.writable_s,
            "tasks_s": outcome.tasks_s,
            "replaced": outcome.replaced,
            "lost": len(outcome.lost),
            "twice": outcome.twice,
        }
    )
