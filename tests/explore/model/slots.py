"""When a slot may run twice, move or run again, judged by what its tasks recorded (docs/volumes.md)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.explore.model.history import Round
from tests.explore.model.state import Model, Service


class Slot(NamedTuple):
    service: str
    serial: int
    number: str
    """The node's ID for a global service."""


class Copy(NamedTuple):
    host: str
    volume: str

    def __str__(self) -> str:
        return f"{self.volume} on {self.host}"


@dataclass(frozen=True, eq=False)
class Run:
    """A task's process."""

    task: str
    slot: Slot
    host: str
    node: str
    """The node's ID, which changes when the host joins again."""
    started: float
    writers: tuple[str, ...] = ()
    """The tasks of any service whose data it found in its volume or host's directory, in their order."""
    beside: tuple[Run, ...] = ()
    """The processes of the slot that were alive when it started."""
    other_slots: int = 0
    """The number of the service's other slots that had a process then."""
    volume: str = ""
    sharers: tuple[Run, ...] = ()
    """The processes that had its copy of the volume when it started."""
    earlier: tuple[Run, ...] = ()
    """The task's earlier processes, if it has restarted in place."""
    store: str = ""
    store_sharers: tuple[Run, ...] = ()
    """The processes that had its store's directory when it started."""

    @property
    def name(self) -> str:
        return f"{self.slot.service}.{self.slot.number}"

    @property
    def copy(self) -> Copy:
        return Copy(self.host, self.volume)

    @property
    def writes(self) -> bool:
        return self.task in self.writers

    def __str__(self) -> str:
        return f"{self.slot.service}.{self.slot.number[:5]}@{self.host} ({self.task})"


@dataclass(frozen=True)
class Succession:
    """Two consecutive runs of a slot, and the rounds since the last check that saw the first alive."""

    old: Run
    new: Run
    rounds: Sequence[Round]

    def specs(self) -> list[tuple[Model, Service]]:
        return [each for round_ in self.rounds for each in specs(round_, self.new)]

    @property
    def leaves_data(self) -> bool:
        return self.old.host != self.new.host and self.new.writes

    def may_move(self) -> bool:
        """Report whether the operator moved the slot, or its node was down or unfit for a movable one."""
        host, name = self.old.host, self.new.slot.service
        outages = [each.model for each in self.rounds if host in each.down]
        for model, service in self.specs():
            changes, is_protected = model.changes, model.protects(service)
            if name in changes.relocated or (service.store and (changes.restores or not is_protected)):
                return True
            if service.is_pinned and (service.stateful_option or is_protected):
                continue
            is_lost = any(not (is_protected and each.surely_answers(host)) for each in outages)
            has_shut_down = service.replicas == 1 and host in changes.shutdowns
            is_sick = service.store and any(each.disk and each.host == host for each in changes.faults)
            if is_lost or has_shut_down or is_sick or _may_be_unfit(model, name, host):
                return True
        return False

    def may_repeat_job(self) -> bool:
        """Report whether the old run, or its result, was lost before a check had seen the job complete."""
        round_, host, name = self.rounds[-1], self.old.host, self.old.slot.service
        if self.old.slot.number == self.old.node and host in round_.models[0].drained:
            round_ = self.rounds[0]  # a global job's run waits for the end of the drain that stopped it
        if self.old.started < round_.steps[0].began and self.old.task not in round_.alive_before:
            return False
        changes = round_.model.changes
        return host in changes.emptied or name in changes.lost_tasks or round_.may_replace(name, host)


def _may_be_unfit(model: Model, name: str, host: str) -> bool:
    service, changes = model.workloads[name], model.changes
    # A new host port, or a slot that returns after scaling, may find the port taken.
    may_lack_port = service.has_host_port and name in changes.edited
    had_to_leave = host in changes.drained | changes.evicted or (name, host) in changes.barred
    return may_lack_port or had_to_leave or host not in model.eligible(service)


def specs(round_: Round, run: Run) -> Iterator[tuple[Model, Service]]:
    """Yield the round's states up to the start of the run, each with the spec of the run's service."""
    for step in round_.steps:
        service = step.model.workloads.get(run.slot.service)
        if service and service.serial == run.slot.serial and step.began <= run.started:
            yield step.model, service


def successions(runs: Sequence[Run], rounds: Sequence[Round]) -> Iterator[Succession]:
    """Yield those whose new run started in the last round. A restart in place succeeds no task."""
    last: dict[Slot, Run] = {}
    for run in runs:
        if run.earlier or (run.writers and _may_be_outdated(run, rounds)):
            continue
        if (old := last.get(run.slot)) and run.started >= rounds[-1].steps[0].began:
            first = max(
                at
                for at, each in enumerate(rounds)
                if old.task in each.alive_before or each.steps[0].began <= old.started
            )
            yield Succession(old, run, rounds[first:])
        last[run.slot] = run


def _may_be_outdated(run: Run, rounds: Sequence[Round]) -> bool:
    """Report whether a returning worker may have started the task before it learned of its replacement."""
    round_ = next(each for each in reversed(rounds) if each.steps[0].began <= run.started)
    return run.task not in round_.after.ids() and round_.may_replace(run.slot.service, run.host)


def forbidden_overlaps(round_: Round, run: Run) -> list[Run]:
    """Return the runs that had to end before this one started."""
    states = list(specs(round_, run))
    if all(model.is_stateful(service) for model, service in states):
        given_up = {host for model, e in states if not e.is_pinned for host in model.changes.removed}
        return [e for e in run.beside if e.node == run.node or given_up.isdisjoint({e.host, run.host})]
    if any(each.start_first if model.outdated else each.starts_first for model, each in states):
        return []
    return [each for each in run.beside if each.node == run.node]


def eviction_mistake(service: Service, run: Run) -> str:
    """Return the rule that was broken when this run took over from an evicted task of a sound service."""
    if service.starts_first:
        return "" if run.beside else "started after the old task had ended, despite start-first"
    if run.beside:
        return "started beside the old task, despite stop-first"
    if service.replicas > 1 and not run.other_slots:
        return "started after the last serving task had ended"
    empty = service.replicas - run.other_slots
    return f"started while {empty} slots were empty" if 0 < moved_at_once(service) < empty else ""


def moved_at_once(service: Service) -> int:
    """Return how many of the service's tasks an eviction moves at once, or 0 for all."""
    if service.stateful or not service.parallelism:
        return service.parallelism
    return max(service.parallelism, service.replicas // 4)


def serves_throughout(service: Service, hosts: Sequence[str], leaving: str, *, moves: bool) -> bool:
    """Report whether no request may fail while the tasks on one of `hosts` move, or else stop."""
    if service.replicas and not service.checks_port:
        return False  # a new task gets requests before it listens
    return bool(set(hosts) - {leaving}) or (moves and (service.starts_first or len(hosts) > 1))


def running_during_silence(
    model: Model, service: Service, hosts: Sequence[str], silent: set[str]
) -> int | None:
    """Return how many tasks count as running once workers are silent. Before, the tasks were on `hosts`.

    Return None if that depends on a probe whose result the model does not know.
    """
    others, lost = set(model.eligible(service)) - silent, silent.intersection(hosts)
    if service.replicas is None:
        return len(others)
    runs_once = service.has_data or service.fixed
    waits = service.stateful or service.is_pinned
    waits |= service.is_single_writer and all(map(model.surely_answers, lost))
    if waits or not others or (runs_once and model.setup.isolates_manager(silent)):
        return sum(each not in silent for each in hosts)
    if service.is_single_writer and not all(map(model.is_unreachable, lost)):
        return None
    return min(service.replicas, len(others)) if service.has_host_port else service.replicas
