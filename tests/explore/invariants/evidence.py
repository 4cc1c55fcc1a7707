"""What the invariants get at a check. An invariant is a function of it that yields each mismatch."""

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from tests.explore.driver.observer import Observer
from tests.explore.driver.phases import Phases
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.traffic import Connection, Traffic
from tests.explore.driver.watcher import Watcher
from tests.explore.driver.wire import Wire
from tests.explore.model.history import Round, Step
from tests.explore.model.judge import Judge, Ruling
from tests.explore.model.shares import count_name
from tests.explore.model.state import OUTSIDE

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

T = TypeVar("T")


@dataclass
class Evidence:
    swarm: Swarm
    observer: Observer
    wire: Wire
    rng: random.Random
    rounds: list[Round] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    """All steps of the episode."""
    traffic: Traffic = field(init=False)
    connections: list[Connection] = field(default_factory=list)
    prober: Prober = field(default_factory=Prober)
    counts: Counter[str] = field(default_factory=Counter)
    log_offsets: Counter[str] = field(default_factory=Counter)
    last_event: str = ""
    events: list[types.Event] = field(default_factory=list)
    """The round's events of nodes and services."""
    failed_tasks: set[str] = field(default_factory=set)
    epochs: dict[str, int] = field(default_factory=dict)
    """The newest epoch of each key scope at the last check."""
    knocks: list = field(default_factory=list)
    """The flows that the last check saw listed."""

    def __post_init__(self) -> None:
        self.phases = Phases(self.swarm.lab.run_dir(OUTSIDE) / "journal" / "phases")
        self.watcher = Watcher(self.swarm)
        self._rulings: tuple[Traffic | None, dict[Probe, Ruling]] = None, {}

    def rulings(self) -> dict[Probe, Ruling]:
        """Return the ruling on each probe that was sent during the round."""
        if self._rulings[0] is not self.traffic:
            self.counts["rounds with bounds stretched by load"] += self.round.pace.overload > 0
            judge = Judge(self.round)
            probes = (each for each in self.traffic.finish() if each.sent_at < self.round.applied)
            self._rulings = self.traffic, {each: judge.rule(each.result()) for each in probes}
            self.counts.update(map(count_name, self._rulings[1].values()))
        return self._rulings[1]

    @property
    def round(self) -> Round:
        return self.rounds[-1]

    def read_events(self) -> None:
        """Replace `events` with those since the last call."""
        self.events, more = [], True
        kinds = types.EVENT_TYPE_NODE, types.EVENT_TYPE_SERVICE
        while more:
            page = self.swarm.api.ListEvents(control.EventsRequest(types=kinds, after=self.last_event))
            self.events += page.events
            self.last_event, more = self.events[-1].meta.id if self.events else self.last_event, page.more

    def marked_down(self) -> list[types.EventSubject]:
        return [one for e in self.events if e.attributes.get("state.new") == "down" for one in e.subjects]

    def reported_moves(self) -> frozenset[str]:
        return frozenset(
            one.name for e in self.events if e.action == "data-left-behind" for one in e.subjects
        )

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
