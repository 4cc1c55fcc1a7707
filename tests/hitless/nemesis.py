"""Fault injection: repeatedly kill and restart managers and workers, including the leader.

Every third round disconnects a manager's host instead, so that connections to it time out and are not
refused.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count
from types import TracebackType
from typing import Final, Self

from tests.faults import disconnected, killed
from tests.hitless.swarm import Swarm, eventually

from swarmnet.lab import Host

_KINDS: Final = ("leader", "manager", "worker", "two workers", "leader and worker")
_DEAD_S: Final = (0.1, 1.5)
_PAUSE_S: Final = (0.2, 2.0)
_DISCONNECT_EVERY: Final = 3
_DISCONNECTED_S: Final = (0.5, 5.0)


class Nemesis:
    """A context manager that injects faults. On exit, every killed daemon is running again.

    At most one manager is down at a time, because no rotation can run without a quorum.
    """

    def __init__(self, swarm: Swarm, rng: random.Random) -> None:
        self._swarm = swarm
        self._rng = rng
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._failure: Exception | None = None
        self.killed: Counter[str] = Counter()
        """The number of kills by host name."""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()
        if self._failure is not None and error is None:
            raise self._failure

    def _run(self) -> None:
        rounds = count(1)
        try:
            while True:
                began = time.monotonic()
                if next(rounds) % _DISCONNECT_EVERY:
                    self._kill_and_restart(self._pick_victims(self._rng.choice(_KINDS)))
                else:
                    self._disconnect(self._rng.choice(list(self._swarm.managers)))
                # The lab has one CPU, which a starting daemon saturates. Leave half the time to the others.
                if self._stop.wait(time.monotonic() - began + self._rng.uniform(*_PAUSE_S)):
                    return
        except Exception as failure:
            self._failure = failure  # raised by __exit__

    def _pick_victims(self, kind: str) -> Sequence[Host]:
        managers, workers = list(self._swarm.managers), list(self._swarm.workers)
        leader = [host for host in managers if host.name == self._swarm.leader()]
        victims = {
            "leader": leader,
            "manager": self._rng.sample(managers, 1),
            "worker": self._rng.sample(workers, 1),
            "two workers": self._rng.sample(workers, 2),
            "leader and worker": [*leader, *self._rng.sample(workers, 1)],
        }
        return victims[kind]

    def _disconnect(self, host: Host) -> None:
        with disconnected(self._swarm.lab, host):
            time.sleep(self._rng.uniform(*_DISCONNECTED_S))
        eventually(self._swarm.all_managers_reachable, "all managers are reachable")

    def _kill_and_restart(self, victims: Sequence[Host]) -> None:
        lab = self._swarm.lab
        with killed(lab, *victims):
            self.killed.update(host.name for host in victims)
            time.sleep(self._rng.uniform(*_DEAD_S))
        for host in victims:
            eventually(lab.socket(host).exists, f"{host.name} is up again")
        if any(host.kind == "manager" for host in victims):
            eventually(self._swarm.all_managers_reachable, "all managers are reachable")
