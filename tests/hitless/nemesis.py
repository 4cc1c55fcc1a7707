"""Kills managers and workers, the leading manager among them, and starts them again; round after round.

Every third round it cuts a manager's host off instead, which then answers nothing, not even with a refusal.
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

from tests.hitless.swarm import Swarm, eventually

from swarmnet.cli.lab import cables
from swarmnet.cli.lab.instance import Host

_KINDS: Final = ("leader", "manager", "worker", "two workers", "leader and worker")
_DEAD_S: Final = (0.1, 1.5)
_PAUSE_S: Final = (0.2, 2.0)
_DARK_ROUND: Final = 3
_DARK_S: Final = (0.5, 5.0)


class Nemesis:
    """From entering the context to its end, when all that it killed runs again.

    Never two managers at once: a majority that is gone stops a swarm, and no rotation would be seen.
    """

    def __init__(self, swarm: Swarm, choose: random.Random) -> None:
        self._swarm = swarm
        self._choose = choose
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._rage, daemon=True)
        self._failure: Exception | None = None
        self.killed: Counter[str] = Counter()
        """By host."""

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

    def _rage(self) -> None:
        rounds = count(1)
        try:
            while True:
                began = time.monotonic()
                if next(rounds) % _DARK_ROUND:
                    self._round(self._victims(self._choose.choice(_KINDS)))
                else:
                    self._darken(self._choose.choice(list(self._swarm.managers)))
                # A lab has one CPU, which a starting daemon takes: half of the time is for the others.
                if self._stop.wait(time.monotonic() - began + self._choose.uniform(*_PAUSE_S)):
                    return
        except Exception as failure:
            self._failure = failure  # told where the context ends

    def _victims(self, kind: str) -> Sequence[Host]:
        managers, workers = list(self._swarm.managers), list(self._swarm.workers)
        leader = [host for host in managers if host.name == self._swarm.leader()]
        victims = {
            "leader": leader,
            "manager": self._choose.sample(managers, 1),
            "worker": self._choose.sample(workers, 1),
            "two workers": self._choose.sample(workers, 2),
            "leader and worker": [*leader, *self._choose.sample(workers, 1)],
        }
        return victims[kind]

    def _darken(self, host: Host) -> None:
        cables.disconnect(self._swarm.lab, host.name)
        time.sleep(self._choose.uniform(*_DARK_S))
        cables.connect(self._swarm.lab, host.name)
        eventually(self._swarm.all_managers_there, "every manager is reached again")

    def _round(self, victims: Sequence[Host]) -> None:
        lab = self._swarm.lab
        for host in victims:
            lab.kill_daemon(host.name)
            lab.socket(host).unlink(missing_ok=True)  # so that it is there again when the daemon is
            self.killed[host.name] += 1
        time.sleep(self._choose.uniform(*_DEAD_S))
        for host in victims:
            lab.start_daemon(host)
        for host in victims:
            eventually(lab.socket(host).exists, f"{host.name} is up again")
        if any(host.kind == "manager" for host in victims):
            eventually(self._swarm.all_managers_there, "every manager is reached again")
