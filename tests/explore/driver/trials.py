"""Trials: short scripts on services that the model does not know, whose tasks may be pending or fail.

A script is a generator that yields what it is waiting for, so that several can share one thread.
"""

import random
import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from tests.explore.driver.failure import Stuck
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.waits import LIMIT_S

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

Waits: TypeAlias = Iterator[str]
Script: TypeAlias = Callable[["Trial"], Waits]
PENDING: Final = "pending"
IDLE: Final = "exec sleep 9999"
_POLL_S: Final = 0.15
_QUIET_S: Final = 1.5
_DEFAULTS: Final = ("--stop-grace-period=1s", "--update-monitor=0s", "--rollback-monitor=0s")


class Trial:
    """One script's services, which run on three workers. `hosts` has those in a random order."""

    def __init__(self, swarm: Swarm, script: Script, seed: str) -> None:
        self.swarm, self.promise = swarm, script.__name__
        self.dice = random.Random(f"{seed} {self.promise}")
        self.hosts = self.dice.sample(swarm.model.setup.workers, 3)
        nodes = (each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes)
        self.nodes = {each.hostname: each for each in nodes if each.role == types.ROLE_WORKER}
        self.listed: Sequence[types.Task] = ()
        """All tasks of the swarm at the last poll."""
        self.names: list[str] = []
        """The services to remove at the end."""
        self._networks: list[str] = []
        self._commands: list[str] = []
        self.waits = self._follow(script)

    def _follow(self, script: Script) -> Waits:
        yield from script(self)
        if self.names:
            self.command("service", "rm", *self.names)
        yield from self.until("no tasks", lambda: not any(map(self.tasks, self.names)))
        for name in self._networks:
            self.command("network", "rm", name)

    def command(self, *words: str) -> None:
        self._commands.append(" ".join(each for each in words if each not in _DEFAULTS))
        self.swarm.command(*words)

    def create(self, options: str, program: str = IDLE, image: str = "host") -> str:
        self.names.append(name := f"trial-{self.promise.replace('_', '-')[:24]}{len(self.names)}")
        others = (f"--constraint=node.hostname!={each}" for each in self.nodes if each not in self.hosts)
        defaults = () if "-job" in options else _DEFAULTS  # a job has no update policy
        words = f"--name={name}", *defaults, *others, *shlex.split(options)
        self.command("service", "create", "-d", *words, image, "sh", "-c", program)
        return name

    def create_network(self, option: str) -> str:
        self._networks.append(name := f"trial-{self.promise}{len(self._networks)}")
        self.command("network", "create", option, name)
        return name

    def remove(self, name: str) -> None:
        self.command("service", "rm", name)
        self.names.remove(name)

    def update(self, name: str, options: str) -> None:
        self.command("service", "update", "-d", name, *options.split())

    def update_node(self, host: str, option: str) -> None:
        self.command("node", "update", option, self.nodes[host].meta.id)

    def update_status(self, name: str) -> types.UpdateStatus:
        return self.swarm.api.GetService(control.GetRequest(ref=name)).service.update_status

    def tasks(self, name: str) -> list[types.Task]:
        """Return the service's tasks, oldest first."""
        found = (each for each in self.listed if each.spec.name == name)
        return sorted(found, key=lambda each: each.meta.created_at.ToNanoseconds())

    def running(self, name: str, *hosts: str) -> set[str]:
        return {each.meta.id for each in self.tasks(name) if self._place(each) in (hosts or self.nodes)}

    def places(self, name: str) -> list[str]:
        return sorted(self._place(e) for e in self.tasks(name) if e.state <= types.TASK_STATE_RUNNING)

    def _place(self, task: types.Task) -> str:
        """Return the host of a running task, PENDING for one that says why it fits nowhere, or the state."""
        if task.state == task.desired_state == types.TASK_STATE_RUNNING:
            return next(host for host, each in self.nodes.items() if each.meta.id == task.node_id)
        if (
            task.state == types.TASK_STATE_PENDING
            and task.message
            and task.reason == types.TASK_REASON_NO_NODE
        ):
            return PENDING
        return types.TaskState.Name(task.state)

    def check(self, expected: str, holds: object) -> None:
        if not holds:
            tasks = (each for name in self.names for each in self.tasks(name))
            found = [f"{e.spec.name}.{e.slot} v{e.spec_version} {self._place(e)} {e.message}" for e in tasks]
            raise Stuck(self.promise, f"expected {expected}, found {found} after {self._commands}")

    def until(self, expected: str, holds: Callable[[], object]) -> Waits:
        deadline = time.monotonic() + self.swarm.limit_s(LIMIT_S)
        yield expected  # the last poll may be older than the last command
        while not holds():
            self.check(expected, time.monotonic() < deadline)
            yield expected

    def rests(self, expected: str, holds: Callable[[], object]) -> Waits:
        """Wait for a state that must then last."""
        yield from self.until(expected, holds)
        end = time.monotonic() + _QUIET_S
        while time.monotonic() < end:
            yield expected
            self.check(f"{expected} to last", holds())

    def placed(self, name: str, *choices: Sequence[str]) -> Waits:
        """Wait until the service's tasks have one of these lists of places."""
        return self.until(f"{name} on one of {choices}", lambda: self.places(name) in map(sorted, choices))

    def runs(self, name: str, count: int) -> Waits:
        return self.until(
            f"{count} tasks", lambda: len(self.running(name)) == len(self.places(name)) == count
        )

    def reaches(self, name: str, state: int = types.UPDATE_STATE_COMPLETED) -> Waits:
        yield from self.until(types.UpdateState.Name(state), lambda: self.update_status(name).state == state)
        yield "a poll that is newer than that state"


def run(swarm: Swarm, scripts: Iterable[Script], seed: str, at_once: int) -> None:
    waiting, active = list(scripts), list[Trial]()
    while waiting or active:
        if waiting and len(active) < at_once:
            active.append(Trial(swarm, waiting.pop(0), seed))
        listed = swarm.api.ListTasks(control.ListTasksRequest()).tasks
        for each in active:
            each.listed = listed
        active = [each for each in active if next(each.waits, None)]
        time.sleep(swarm.limit_s(_POLL_S))
