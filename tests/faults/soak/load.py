"""Load beside the explorer's rounds: short-lived secrets and configs, and CLI clients that are killed."""

import random
import subprocess
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Final

from tests.explore.driver.failure import Failure
from tests.explore.model.state import NETWORKS, SERVICES

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.lab.instance import host_environment
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import AlreadyExists, DeadlineExceeded, NotFound, OutcomeUnknown, Unavailable
from swarmnet.lab import Lab

TIMEOUT_S: Final = 60.0
_CLIENT_LIFETIME_S: Final = (0.5, 6.0)
_ATTEMPT_S: Final = 10.0
_ATTEMPTS: Final = 60
"""Enough to outlast a round in which the managers have no quorum."""


def manager_sockets(lab: Lab) -> list[str]:
    return [f"unix:{lab.socket(host)}" for host in lab.of_kind("manager")]


class Actor:
    """An operation that a thread repeats."""

    pause_s = (1.0, 4.0)

    def __init__(self, lab: Lab, seed: int) -> None:
        self.lab = lab
        self.rng = random.Random(f"{seed} {type(self).__name__}")
        self.counts: Counter[str] = Counter()
        self.failures: list[Failure] = []

    def act(self) -> None:
        raise NotImplementedError

    def repeat(self, stopping: threading.Event) -> None:
        while not stopping.wait(self.rng.uniform(*self.pause_s)):
            try:
                self.act()
            except Exception:
                self.failures.append(Failure("commands_succeed", traceback.format_exc()))


@contextmanager
def acting(actors: Sequence[Actor]) -> Iterator[None]:
    stopping = threading.Event()
    threads = [threading.Thread(target=each.repeat, args=[stopping], daemon=True) for each in actors]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
    for thread in threads:
        thread.join(TIMEOUT_S)  # a failed round may have left the managers stopped


class Objects(Actor):
    """An actor that creates a few secrets and configs, and removes them in random order."""

    _numbers: Final = count(1)

    def act(self) -> None:
        kinds = self.rng.choices(("Secret", "Config"), k=self.rng.randint(1, 4))
        objects = [(kind, f"thing{next(self._numbers)}") for kind in kinds]
        for kind, name in objects:
            data = self.rng.randbytes(self.rng.randint(1, 20_000))
            self._call(f"Create{kind}", getattr(control, f"Create{kind}Request")(name=name, data=data))
            self.counts[f"{kind.lower()}s made"] += 1
        self.rng.shuffle(objects)
        for kind, name in objects:
            self._call(f"Remove{kind}", control.GetRequest(ref=name))
            self.counts["things removed"] += 1

    def _call(self, method: str, request: object) -> None:
        """Make the call on any manager, and repeat it while faults last."""
        for attempt in range(_ATTEMPTS):
            try:
                with BlockingClient(
                    [self.rng.choice(manager_sockets(self.lab))], timeout_s=_ATTEMPT_S
                ) as api:
                    getattr(api, method)(request)
            except AlreadyExists, NotFound:
                if not attempt:  # otherwise an earlier attempt has done it
                    raise
            except DeadlineExceeded, OutcomeUnknown, Unavailable:
                time.sleep(self.pause_s[1])
                continue
            return
        raise TimeoutError(f"no manager answers {method}")


class Clients(Actor):
    """An actor that runs CLI commands that list, watch and follow, and kills them part-way."""

    pause_s = (2.0, 8.0)
    _COMMANDS: Final = (
        "logs --follow",
        "events",
        "monitor",
        f"service ps {SERVICES[0]}",
        "service ls",
        "node ls",
        "network ls",
        "status",
        f"network inspect {NETWORKS[0]}",
    )

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._environment = host_environment()  # the explorer's commands change os.environ while they run

    def act(self) -> None:
        host, command = self.rng.choice(self.lab.of_kind("manager")), self.rng.choice(self._COMMANDS)
        argv, quiet = self.lab.entered(host, ["swarmnet", *command.split()]), subprocess.DEVNULL
        with suppress(subprocess.TimeoutExpired):  # the timeout sends SIGKILL
            lifetime_s = self.rng.uniform(*_CLIENT_LIFETIME_S)
            subprocess.run(
                argv, env=self._environment, stdout=quiet, stderr=quiet, timeout=lifetime_s, check=False
            )
        self.counts["clients killed"] += 1
