"""Fault injection: drop a fifth of the control packets, and repeatedly kill and restart daemons.

Every third round disconnects a manager's host instead, so that connections to it time out and are not
refused.
"""

import random
import re
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import TracebackType
from typing import Final, Self

from tests.faults.hitless.swarm import Swarm, eventually

from swarmnet.cli.lab.faults import TABLE
from swarmnet.core.limits import BOOTSTRAP_PORT, GOSSIP_PORT, MANAGER_PORT, RAFT_PORT
from swarmnet.lab import Host

_CONTROL_PORTS: Final = (MANAGER_PORT, BOOTSTRAP_PORT, RAFT_PORT, GOSSIP_PORT)
_LOSS_PER_HOST: Final = 1 - 0.8**0.5
"""A packet passes the impairments of both its sender and its receiver."""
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
        self.lost = 0
        """The number of control packets dropped, once the faults have ended."""

    def __enter__(self) -> Self:
        for host in (*self._swarm.managers, *self._swarm.workers):
            self._swarm.lab.impair(host.name, loss=_LOSS_PER_HOST, ports=_CONTROL_PORTS)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()
        rules = subprocess.check_output(["nft", f"list table {TABLE}"], text=True)
        self.lost = sum(map(int, re.findall(r"counter packets (\d+)", rules)))
        self._swarm.lab.heal()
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
        self._swarm.lab.disconnect(host.name)
        time.sleep(self._rng.uniform(*_DISCONNECTED_S))
        self._swarm.lab.connect(host.name)
        eventually(self._swarm.all_managers_reachable, "all managers are reachable")

    def _kill_and_restart(self, victims: Sequence[Host]) -> None:
        lab = self._swarm.lab
        for host in victims:
            lab.kill(host.name)
        self.killed.update(host.name for host in victims)
        time.sleep(self._rng.uniform(*_DEAD_S))
        with ThreadPoolExecutor() as together:
            list(together.map(lab.start, [host.name for host in victims]))
        if any(host.kind == "manager" for host in victims):
            eventually(self._swarm.all_managers_reachable, "all managers are reachable")
