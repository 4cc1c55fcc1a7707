"""The faults and changes of a round, each with its times. `excuses.py` says what each may disturb."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

from tests.explore.model.state import EngineState, Fault, Kind, Model

LAUNCH_S: Final = 1.0
"""The time from the start of a task's process until it reports to the journal."""


@dataclass(frozen=True)
class Step:
    """An action, from before it was performed until the next began, and the state to which it led."""

    began: float
    performed: float
    model: Model
    line: str = ""


class Gap(NamedTuple):
    """The time between two runs of a task that restarted in place. See `Life` for the first two fields."""

    alive: float
    gone: float
    restarted: float


@dataclass(frozen=True)
class Life:
    """What was seen of a task or container. By default it serves from before the round until after it."""

    id: str
    owner: str
    """The service, or the container's name."""
    host: str
    addresses: frozenset[str] = frozenset()
    checks_port: bool = False
    created: float = -inf
    """The last time at which it was not assigned yet."""
    serving: float = -inf
    """The first time at which it had a process and was reported as running."""
    wanted: float = inf
    """The last time at which it was not told to stop yet."""
    alive: float = inf
    """The last time at which it had neither ended nor got its stop signal."""
    gone: float = inf
    stop_s: float = 0.0
    """How long its process stays after the stop signal, without serving."""
    retired: float = -inf
    """When the managers first listed it as ended. After a power cut, that is long after `gone`."""
    gaps: tuple[Gap, ...] = ()
    hung: float = inf
    """When it was made to block on a stalled disk."""

    def has_stopped_by(self, time: float) -> bool:
        """Report whether any run may have ended by then."""
        return any(each.alive <= time for each in (self, *self.gaps))


class Change(Enum):
    """The causes beside the kinds of faults."""

    COMMAND = auto()
    """Any line of a plan."""
    START = auto()
    UNCHECKED_START = auto()
    STOP = auto()
    END = auto()
    CRASH = auto()
    HANG = auto()
    RESTART = auto()
    CONTAINER_START = auto()
    CONTAINER_END = auto()
    EVICTION = auto()
    ENGINE_DOWN = auto()
    DOWN = auto()
    ORPHANED = auto()
    MISSED_KEY = auto()
    STARVED = auto()


@dataclass(frozen=True)
class Cause:
    what: Kind | Change
    began: float
    in_force: float
    """The time by which it had surely begun."""
    ended: float
    """The time by which it had surely ended."""
    host: str = ""
    subject: str = ""
    """The ID of a task, or the name of a service, container or network."""
    fault: Fault | None = None
    line: str = ""
    ending: float = inf
    """The time until which a fault surely lasted."""


def of_faults(steps: Sequence[Step]) -> list[Cause]:
    causes = []
    for at, (before, step) in enumerate(pairwise(steps), 1):
        now = step.model.faults
        for fault in (e for e in dict.fromkeys(now) if now.count(e) > before.model.faults.count(e)):
            last = next((each for each in steps[at:] if fault not in each.model.faults), steps[-1])
            times = step.began, step.performed, last.performed
            causes.append(Cause(fault.kind, *times, fault.host, "", fault, step.line, last.began))
        for fault in step.model.changes.passing[len(before.model.changes.passing) :]:
            times = step.began, step.performed, step.performed
            causes.append(Cause(fault.kind, *times, fault.host, "", fault, step.line, step.began))
    return [_until_repairable(e, causes) if e.what is Kind.FLUSHED else e for e in causes]


def _until_repairable(flush: Cause, causes: Sequence[Cause]) -> Cause:
    """End a flush at once, or when its worker is back."""
    absences = (each.ended for each in causes if (each.host, each.fault.daemon) == (flush.host, "worker"))
    return replace(flush, ended=max([flush.in_force, *absences]))


def of_commands(steps: Sequence[Step]) -> Iterator[Cause]:
    for before, step in pairwise(steps):
        old, new = before.model, step.model
        yield (cause := Cause(Change.COMMAND, step.began, step.performed, step.performed, line=step.line))
        for host in new.changes.evicted - old.changes.evicted:
            yield replace(cause, what=Change.EVICTION, host=host)
        for name in (new.changes.replaced - old.changes.replaced) & old.containers.keys():
            yield replace(cause, what=Change.CONTAINER_END, subject=name)
        for name in new.containers.keys() - old.containers.keys():
            yield replace(cause, what=Change.CONTAINER_START, subject=name)
        if old.engine is EngineState.UP and new.engine is EngineState.DOWN:
            yield replace(cause, what=Change.ENGINE_DOWN)


def crashes(steps: Sequence[Step], name: str) -> list[float]:
    """Return when each of the service's tasks was made to fail. Scaling down fails none."""
    times = []
    for before, step in pairwise(steps):
        old, new = (each.model.workloads.get(name) for each in (before, step))
        if old and new and old.replicas == new.replicas:
            lost = step.model.changes.lost_tasks[name] - before.model.changes.lost_tasks[name]
            times += [step.began] * lost
    return times


def repaired_failures(steps: Sequence[Step], name: str, host: str) -> list[float]:
    """Return when each failure was caused that the host's worker had to repair."""
    return [
        step.began
        for before, step in pairwise(steps)
        if step.model.changes.restarted[name, host] > before.model.changes.restarted[name, host]
    ]


def of_task(steps: Sequence[Step], life: Life, launch_s: float) -> Iterator[Cause]:
    def cause(what: Change, began: float, ended: float) -> Cause:
        return Cause(what, began, ended, ended, life.host, life.id)

    start = Change.START if life.checks_port else Change.UNCHECKED_START
    if life.created > -inf:
        yield cause(start, life.created, min(life.serving, life.gone))
    for gap in life.gaps:
        caused = [each for each in repaired_failures(steps, life.owner, life.host) if each <= gap.gone]
        launched = gap.restarted - launch_s
        yield cause(Change.STOP, min([gap.alive, *caused[-1:]]), gap.gone)
        yield Cause(Change.RESTART, *gap, life.host, life.id, ending=launched)
        yield cause(start, launched, gap.restarted)
    if life.hung < inf:
        yield cause(Change.HANG, life.hung, life.hung)
    if life.gone < inf:
        # A worker withdraws an unhealthy task without being told to.
        failures = [each for each in crashes(steps, life.owner) if each <= life.gone]
        yield cause(Change.STOP, min(life.wanted, life.alive, *failures), life.gone)
        yield cause(Change.CRASH if failures else Change.END, life.alive, life.gone)
