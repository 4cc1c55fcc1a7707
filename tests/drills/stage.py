"""A swarm in a lab for one disaster: what is typed, what happens to its hosts, what became of its tasks.

A drill reads as its operator would tell it: `cut`, `kill`, `on("m1", "status")`. `helped` starts the clock,
`over` waits until the swarm can be changed and until all tasks run, and looks for what must not be: a change
that was answered and is gone, a task that runs twice.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Final

from tests.e2e.labs import Swarm, eventually, running, typed_on
from tests.e2e.typed import Result

from swarmnet.cli.lab import cables
from swarmnet.cli.lab.instance import Lab

TIMEOUT_S: Final = 600.0  # only a drill that fails waits so long
_SLEEP: Final = "sleep 86417"
"""What tasks do, by which their processes are counted."""
_READY: Final = {"Ready"}
_PASSING: Final = ("Ask again", "Try again in a moment", "does not have a leader")
"""What a command says that has changed nothing, because managers elect a leader."""


@dataclass
class Outcome:
    """`replaced`: tasks that were given up though their processes lived."""

    writable_s: float = 0.0
    tasks_s: float = 0.0
    replaced: int = 0
    lost: list[str] = field(default_factory=list)
    twice: int = 0


class Patient(Swarm):
    """Somebody who asks again when told to."""

    def ask(self, command: str) -> str:
        """What the command prints in the end; it has to succeed."""
        result = typed_on(self.lab, self.manager, command)

        def settled() -> bool:
            nonlocal result
            if result.status and any(each in result.err for each in _PASSING):
                result = typed_on(self.lab, self.manager, command)
                return False
            return True

        eventually(settled, f"{self.manager} answers `{command}`", TIMEOUT_S)
        assert result.status == 0, result.out + result.err
        return result.out


class Stage:
    """One service, `web`, on a network with the same options as the drill's others."""

    def __init__(self, lab: Lab, options: str, tasks: int) -> None:
        self.lab = lab
        self.outcome = Outcome()
        self.workers = [host.name for host in lab.of_kind("worker")]
        self._encrypted = "encrypted" in options
        self._options = options
        self._count = tasks
        self._tasks: Mapping[str, str] = {}
        self._answered: set[str] = set()
        self._in_backup: set[str] = set()
        self._keys: set[tuple[str, str]] = set()
        self._began = time.monotonic()

    # What is typed

    def on(self, host: str, command: str) -> str:
        """What it prints; it has to succeed."""
        return Patient(self.lab, host).ask(command)

    def said(self, host: str, command: str) -> Result:
        return typed_on(self.lab, host, command)

    def change(self, host: str, name: str) -> bool:
        """Make a network. Once that is answered it has to last."""
        done = self.said(host, f"network create {self._options}{name}").status == 0
        self._answered |= {name} if done else set()
        return done

    def backed_up(self) -> None:
        """What is changed from now on is lost by a restore, as its operator knows."""
        self._in_backup = set(self._answered)

    def restored(self) -> None:
        self._answered = set(self._in_backup)

    # What happens to hosts

    def cut(self, *hosts: str) -> None:
        """They answer nothing any more, not even with a refusal."""
        for host in hosts:
            cables.disconnect(self.lab, host)

    def mend(self, *hosts: str) -> None:
        for host in hosts:
            cables.connect(self.lab, host)

    def kill(self, *hosts: str) -> None:
        for host in hosts:
            self.lab.kill_daemon(host)
            self.lab.socket(self.lab.host(host)).unlink(missing_ok=True)

    def start(self, *hosts: str) -> None:
        for host in hosts:
            self.lab.start_daemon(self.lab.host(host))

    def shell(self, host: str, script: str) -> str:
        ran = self.lab.run(host, ["sh", "-ec", script], timeout_s=TIMEOUT_S)
        assert ran.returncode == 0, f"{script}: {ran.stderr}"
        return ran.stdout

    # What is looked at

    def begin(self) -> None:
        """All tasks run and reach each other."""
        eventually(lambda: self.change("m1", "net") or self._is_there("network net"), "a network", TIMEOUT_S)
        service = f"service create -q --name web --replicas {self._count} --network net host {_SLEEP}"
        eventually(
            lambda: self.said("m1", service).status == 0 or self._is_there("service web"),
            "a service",
            TIMEOUT_S,
        )
        self.new_keys("m1")
        self._await_tasks(Patient(self.lab))
        self._tasks = self._running(Patient(self.lab))

    def _is_there(self, what: str) -> bool:
        """Made by a command whose answer was lost."""
        noun, name = what.split()
        return self.said("m1", f"{noun} inspect {name}").status == 0

    def until(self, host: str, command: str, words: str) -> str:
        """Repeat the command until it says that."""
        said = ""

        def says() -> bool:
            nonlocal said
            result = self.said(host, command)
            said = result.out + result.err
            return words in said

        eventually(says, f"`{command}` on {host} says: {words}", TIMEOUT_S)
        return said

    def new_keys(self, host: str) -> bool:
        """Whether no key has a number that was seen with another key of its scope."""
        rows = Patient(self.lab, host).rows("key ls")
        keys = {(row["Name"], number) for row in rows for number in row["Epochs"].split(",")}
        new = keys.isdisjoint(self._keys)
        self._keys |= keys
        return new

    def helped(self) -> None:
        """From now on time counts."""
        self._began = time.monotonic()

    def over(self, host: str) -> None:
        """Until the swarm is as it should be, as this manager tells."""
        names = (f"after-{number}" for number in count())  # an answer may be lost, and the change done
        eventually(lambda: self.change(host, next(names)), f"the swarm can be changed on {host}", TIMEOUT_S)
        self.outcome.writable_s = round(time.monotonic() - self._began, 1)
        swarm = Patient(self.lab, host)
        self._await_tasks(swarm)
        self.outcome.tasks_s = round(time.monotonic() - self._began, 1)
        self.outcome.replaced = len(self._tasks.keys() - self._running(swarm).keys())
        self.outcome.lost = sorted(self._answered - {row["Name"] for row in swarm.rows("network ls")})
        eventually(lambda: self._processes() == self._count, "each task runs once", TIMEOUT_S)
        self.outcome.twice = max(self._processes() - self._count, 0)

    def _await_tasks(self, swarm: Swarm) -> None:
        def all_run() -> bool:
            """Looked at anew each time: a task may be replaced meanwhile."""
            workers = {row["Status"] for row in swarm.rows("node ls --filter role=worker")}
            tasks = swarm.running_tasks("web")
            if workers != _READY or len(tasks) != self._count or not self._keys_in_use(swarm):
                return False
            return all(swarm.reaches(tasks[0], other) for other in tasks[1:])

        eventually(all_run, "all workers are ready, all tasks run and reach each other", TIMEOUT_S)

    def _keys_in_use(self, swarm: Swarm) -> bool:
        """Whether the kernels send with the newest key: with an older one traffic is about to stop."""
        if not self._encrypted:
            return True
        (newest,) = (row["Epoch"] for row in swarm.rows("key ls") if row["Name"] == "net")
        tunnels = map(json.loads, swarm.ask("encryption status --format json net").splitlines())
        return {each["Epoch"] for each in tunnels if each["Sending"] == "true"} <= {f"{newest} *"}

    def _running(self, swarm: Swarm) -> dict[str, str]:
        return {row["ID"]: row["Node"] for row in swarm.running_tasks("web")}

    def _processes(self) -> int:
        """All tasks' own, of all hosts: a lab has one table of processes."""
        wanted = _SLEEP.replace(" ", "\0").encode() + b"\0"
        running = 0
        for cmdline in Path(f"{self.lab.root()}/proc").glob("[0-9]*/cmdline"):
            try:
                running += cmdline.read_bytes() == wanted
            except OSError:  # it has just ended
                continue
        return running


@contextmanager
def stage(logs: Path, managers: int, workers: int, *, encrypted: bool, more: str = "") -> Iterator[Stage]:
    """A lab of its own; two tasks for each worker."""
    options = "--driver overlay " + ("--opt encrypted " if encrypted else "")
    hosts = f"--managers {managers} --workers {workers} {more}".split()
    with running(logs, *hosts) as lab:
        made = Stage(lab, options, tasks=2 * workers if workers < 4 else workers)
        made.begin()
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
