"""What the invariants get at a check. An invariant is a function of it that yields each mismatch."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from tests.explore.driver.observer import Observer
from tests.explore.driver.prober import Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.traffic import Connection, Traffic
from tests.explore.driver.wire import Wire
from tests.explore.model.history import Round, Step

T = TypeVar("T")


@dataclass
class Evidence:
    swarm: Swarm
    observer: Observer
    wire: Wire
    rng: random.Random
    round: Round = field(init=False)
    steps: list[Step] = field(default_factory=list)
    """All steps of the episode."""
    traffic: Traffic = field(init=False)
    connections: list[Connection] = field(default_factory=list)
    prober: Prober = field(default_factory=Prober)
    counts: Counter[str] = field(default_factory=Counter)
    log_offsets: Counter[str] = field(default_factory=Counter)
    last_event: str = ""
    failed_tasks: set[str] = field(default_factory=set)
    epochs: dict[str, int] = field(default_factory=dict)
    """The newest epoch of each key scope at the last check."""

    def sample(self, items: Sequence[T], limit: int) -> list[T]:
        return self.rng.sample(items, min(limit, len(items)))

    def lasting(self, mismatches: Callable[[], list[T]], seconds: float) -> list[T]:
        """Return the mismatches that remain after the time, or none as soon as they have ended."""
        deadline = time.monotonic() + self.swarm.limit_s(seconds)
        while True:
            is_last = time.monotonic() > deadline
            if not (found := mismatches()) or is_last:
                return found
            time.sleep(0.3)
