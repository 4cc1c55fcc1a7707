"""The context shared by the demo's steps: the lab, the screen, measurements and command helpers."""

import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.demo.screen import Screen
from swarmnet.cli.lab.demo.timeouts import Outcome, outlast_timeouts, with_codes
from swarmnet.cli.lab.demo.wire import Target
from swarmnet.cli.lab.instance import COMMAND_TIMEOUT_S, RUN_DIR, Host
from swarmnet.cli.output.error_codes import without_codes
from swarmnet.core.ids import SHORT_ID_LENGTH

_PAUSE_S: Final = 0.05


class CheckFailed(Exception):
    """A check of the demo failed."""


@dataclass(frozen=True, slots=True)
class Task:
    """A running task of a service."""

    id: str
    name: str
    host: Host
    address: str
    """The IPv4 address, without the prefix length."""

    @property
    def namespace(self) -> str:
        """The path of the task's network namespace on its host."""
        return str(RUN_DIR / "netns" / f"t-{self.id[:SHORT_ID_LENGTH]}")

    @property
    def mac(self) -> str:
        """The task's MAC address, which the allocator derives from its IP address."""
        return ":".join(["02", "42", *(f"{int(part):02x}" for part in self.address.split("."))])


@dataclass(slots=True)
class Stage:
    lab: Lab
    screen: Screen
    figures: dict[str, Any] = field(default_factory=dict)
    manager: str = "m1"
    """The host on which swarm commands are run."""

    def figure(self, name: str, value: float) -> float:
        """Record a measurement for the final JSON line, rounded to three decimals, and return it."""
        self.figures[name] = round(value, 3)
        return value

    # Commands.
    def show(
        self,
        argv: str,
        *,
        host: str = "",
        expect: int = 0,
        shown_as: str = "",
        secret: str = "",
        quiet: bool = False,
    ) -> str:
        """Run a command on a host, display it with its output, and return the output.

        Raise CheckFailed unless it exits with `expect`. `secret` is masked in the displayed output.
        """
        where = host or self.manager

        def attempt() -> Outcome:
            self.screen.command(where, shown_as or argv)
            try:
                result = self.lab.run(where, with_codes(argv), timeout_s=COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired as late:
                output = "".join(each.decode(errors="replace") for each in (late.stdout, late.stderr) if each)
                self.screen.output(output.replace(secret, "…") if secret else output)
                raise _timed_out(shown_as or argv, where) from None
            output = result.stdout + result.stderr
            if not quiet or result.returncode != expect:
                self.screen.output(without_codes(output.replace(secret, "…") if secret else output))
            return result.returncode, output

        status, output = outlast_timeouts(attempt)
        check(status == expect, f"`{shown_as or argv}` on {where} exited with {status}, not {expect}")
        return output

    def watch(self, argv: str, *, host: str = "") -> None:
        """Run and display a command that draws a progress bar, giving it the terminal if there is one."""
        if not self.screen.is_terminal:
            self.show(argv, host=host)
            return
        where = host or self.manager

        def attempt() -> Outcome:
            self.screen.command(where, argv)
            with self.lab.popen(
                where, with_codes(argv), stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
            ) as process:
                try:
                    _, errors = process.communicate(timeout=COMMAND_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    process.kill()
                    raise _timed_out(argv, where) from None
            self.screen.output(without_codes(errors))
            return process.returncode, errors

        status, _ = outlast_timeouts(attempt)
        check(status == 0, f"`{argv}` on {where} exited with {status}")

    def ask(self, argv: str) -> str:
        """Run a command without displaying it, and return its stdout. Raise CheckFailed if it fails."""

        def attempt() -> Outcome:
            result = self.lab.run(self.manager, with_codes(argv))
            return result.returncode, result.stderr if result.returncode else result.stdout

        status, output = outlast_timeouts(attempt)
        check(status == 0, f"`{argv}`: {output.strip()}")
        return output

    def rows(self, argv: str) -> list[Mapping[str, str]]:
        """Run a swarmnet list command, such as `node ls`, without displaying it, and return its rows."""
        output = self.ask(f"{argv} --format json --no-trunc")
        return [json.loads(line) for line in output.splitlines()]

    def document(self, argv: str) -> Mapping[str, Any]:
        """Run a swarmnet `inspect` command without displaying it, and return the first JSON object."""
        found: list[Mapping[str, Any]] = json.loads(self.ask(argv))
        return found[0]

    def timed(self, name: str, action: Callable[[], object]) -> float:
        """Run `action`, and record and return its duration in seconds."""
        started = time.monotonic()
        action()
        return self.figure(name, time.monotonic() - started)

    # The swarm.
    def tasks(self, service: str) -> list[Task]:
        """Return the service's running tasks, sorted by name."""
        return [
            Task(row["ID"], row["Name"], self.lab.host(row["Node"]), row["Addresses"].split("/")[0])
            for row in self.rows(f"swarmnet service ps {service}")
            if row["CurrentState"].startswith("Running")
        ]

    def in_task(
        self, task: Task, argv: Sequence[str], timeout_s: float = COMMAND_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        return self.lab.run(task.host.name, argv, namespace=task.namespace, timeout_s=timeout_s)

    def namespace_of(self, task: Task) -> str:
        """Return the path of the task's network namespace, as seen from this process."""
        return self.lab.network_namespace(task.host, task.namespace)

    def target(self, network: str, task: Task, neighbour: Task) -> Target:
        of = self.document(f"swarmnet network inspect {network}")
        return Target(
            host_address=task.host.address,
            vni=of["VNI"],
            port=of["Port"],
            task_address=task.address,
            task_mac=task.mac,
            neighbour_address=neighbour.address,
            neighbour_mac=neighbour.mac,
        )


def _timed_out(argv: str, host: str) -> CheckFailed:
    return CheckFailed(f"`{argv}` on {host} did not end within {COMMAND_TIMEOUT_S:g} s")


def check(holds: bool, failure: str) -> None:
    if not holds:
        raise CheckFailed(failure)


def wait_for(condition: Callable[[], bool], failure: str) -> None:
    """Wait until `condition` holds. Raise CheckFailed with `failure` after as long as a command may take."""
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise CheckFailed(f"{failure} (waited {COMMAND_TIMEOUT_S:.0f} s)")
        time.sleep(_PAUSE_S)
