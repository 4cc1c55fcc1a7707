"""The rounds of an episode: their steps, the excuses that those open, and the tasks that may be lost."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from math import inf
from typing import Final

from tests.explore.model import causes
from tests.explore.model.causes import Cause, Change, Life, Step
from tests.explore.model.excuses import NEWS_S, Excuse, Harm, Pace, Path, hinders_manager, opened_by
from tests.explore.model.state import (
    ATTACHED,
    DOCKER_CONTAINERS,
    Disk,
    Endpoint,
    Fault,
    Kind,
    Model,
    Network,
    Placement,
    Setup,
)

UNDERLAY_MTU: Final = 1500
_MTU_RISE_S: Final = 120.0
_LONGEST_MTU_RISE_S: Final = 960.0
_BEARABLE_LOAD: Final = 4.0
_RECONNECT_S: Final = 2.0
_ANNOUNCED_RESTART_S: Final = 105.0
_RECONNECTING: Final = (
    "raft transfer-leader",
    "root rotate",
    "node demote",
    "readdress",
    "renumber",
    "clock",
)
"""The verbs that can end a session without silencing a node."""


def pace_of(setup: Setup, load: float) -> Pace:
    return Pace(setup.slowness, max(load / _BEARABLE_LOAD - setup.slowness, 0))


def tolerated_silence_s(setup: Setup) -> float:
    """Return the silence that marks no worker down. The last heartbeat can precede it by one period."""
    return 2 * setup.heartbeat_s - _RECONNECT_S * setup.slowness


def process_on(host: str) -> Life:
    return Life("", "", host)


@dataclass(frozen=True)
class Round:
    """The steps between two checks. The first has the state of the earlier check, and the last no faults."""

    steps: Sequence[Step]
    before: Placement
    after: Placement
    lives: Mapping[str, Life] = field(default_factory=dict)
    """The tasks that existed at any time, by their IDs."""
    alive_before: frozenset[str] = frozenset()
    """The tasks, also of jobs, whose processes ran at the earlier check."""
    marked_down: frozenset[str] = frozenset()
    """The hosts that an event calls down."""
    reported_moves: frozenset[str] = frozenset()
    """The services of which an event says that they left data behind."""
    applied: float = inf
    """When the check's `node wait` returned."""
    confirmations: Sequence[tuple[float, float]] = ()
    """When each earlier `node wait` began and returned."""
    inherited: Sequence[Excuse] = ()
    """The excuses that outlast the earlier check."""
    load: float = 0.0
    """The machine's highest load average for each CPU."""
    starved: Sequence[Cause] = ()

    @property
    def pace(self) -> Pace:
        return pace_of(self.model.setup, self.load)

    @property
    def model(self) -> Model:
        return self.steps[-1].model

    @property
    def models(self) -> list[Model]:
        return [each.model for each in self.steps]

    @property
    def faults(self) -> set[Fault]:
        return self.model.changes.faults

    def life(self, endpoint: Endpoint) -> Life:
        owner = endpoint.name if endpoint.owner == ATTACHED else endpoint.owner
        addresses = frozenset().union(*endpoint.addresses.values())
        return self.lives.get(endpoint.id) or Life(endpoint.id, owner, endpoint.host, addresses)

    def lives_of(self, owner: str) -> list[Life]:
        old = (self.life(each) for each in self.before.of(owner) if each.id not in self.lives)
        return [*old, *(each for each in self.lives.values() if each.owner == owner)]

    def confirmed_step(self, time: float) -> int:
        """Return the index of the last step that `node wait` had confirmed by then."""
        waits = (*self.confirmations, (self.applied, self.applied))
        asked = max((began for began, returned in waits if returned <= time), default=-inf)
        return max(0, sum(each.performed <= asked for each in self.steps) - 1)

    @cached_property
    def _of_steps(self) -> list[Excuse]:
        found = (*causes.of_faults(self.steps), *causes.of_commands(self.steps))
        return list(opened_by(found, self.applied, self.pace))

    @cached_property
    def excuses(self) -> list[Excuse]:
        launch_s = self.pace.limit_s(causes.LAUNCH_S)
        found = [one for each in self.lives.values() for one in causes.of_task(self.steps, each, launch_s)]
        found += [one for each in self.down for one in self._consequences(each)]
        found += self.starved
        return [*opened_by(found, self.applied, self.pace), *self._of_steps, *self.inherited]

    def excuses_on(self, harm: Harm, path: Path) -> list[Excuse]:
        found = (each for each in self.excuses if each.covers(path) and each.row.harm & harm)
        return [self._until_known(e, path) if e.cause.what is Change.RESTART else e for e in found]

    def _until_known(self, restart: Excuse, path: Path) -> Excuse:
        """Extend the excuse while a node on the path may know of the task's end, but not of its return."""
        lags = (e for e in self.excuses_on(Harm.LAG, path) if e.cause.began <= restart.until)
        return replace(restart, until=max([restart.until, *(each.until for each in lags)]))

    def aftermath(self) -> Round:
        """Return the time after `node wait` as a round without steps. That command confirms all starts."""
        lasting = [e for e in self.excuses if e.until > self.applied and e.row.harm != Harm.HIDDEN]
        return Round(self.steps[-1:], self.after, self.after, inherited=lasting, load=self.load)

    def _consequences(self, host: str) -> Iterator[Cause]:
        """Yield what follows when a worker is marked down."""
        since = self.may_be_down_from(host)
        yield (down := Cause(Change.DOWN, since, since, self.applied, host))
        for life in self.lives.values():
            changes = self.model.changes
            is_unwanted = life.owner in changes.replaced or (life.owner, host) in changes.barred
            is_scaled_down = changes.lost_tasks[life.owner] > len(causes.crashes(self.steps, life.owner))
            is_unwanted |= host in changes.drained or is_scaled_down
            if life.host == host and life.gone < inf and (is_unwanted or self.may_replace(life.owner, host)):
                began = max(since, min(life.wanted, life.alive))
                yield Cause(Change.ORPHANED, began, life.gone, self.applied, host, life.id)
        for network in filter(self._is_rekeyed, [*self.models[0].networks, "ingress"]):
            yield replace(down, what=Change.MISSED_KEY, subject=network)

    @cached_property
    def at_risk(self) -> set[str]:
        """The workers that the managers may have marked down (docs/cluster.md)."""
        return {each for each in self.model.setup.workers if self.may_be_down_from(each) < inf}

    @property
    def down(self) -> set[str]:
        """The workers that were marked down with good reason."""
        return self.at_risk if self.model.setup.loses_events else self.at_risk & self.marked_down

    def may_replace(self, name: str, host: str) -> bool:
        """Report whether the host was down, and another could take over a task of the service or job."""
        for model in self.models if host in self.down else ():
            service = model.workloads.get(name)
            if service and model.protects(service) and self.model.surely_answers(host):
                continue
            if service and service.replicas is not None and not model.is_stateful(service):
                others = set(model.eligible(service)) - {host}
                holds_ports = (
                    service.has_host_port and model.changes.spares(name) and not model.changes.rebooted
                )
                if len(others) >= (service.replicas if holds_ports else 1):
                    return True
        return False

    def _is_rekeyed(self, network: str) -> bool:
        states = (e.ingress if network == "ingress" else e.networks.get(network) for e in self.models)
        encrypted, changes = {each.encrypted for each in states if each}, self.model.changes
        return True in encrypted and bool(
            False in encrypted or changes.evicted or changes.rotated & {"", network}
        )

    def may_silence_manager(self, host: str) -> bool:
        """Report whether a leader may have gone without a message from this manager."""
        others = set(self.model.setup.manager_hosts) - {host}
        if any((each.host, each.disk) == (host, Disk.STALLED) for each in self.faults) and others:
            return True
        # A manager that is cut from all others cannot store that they are down.
        return any((each.host, each.daemon) == (host, "manager") for each in self.faults) or any(
            each.host == host or not (each.fault and self._isolates_manager(each.fault))
            for each in self._silences(host, others)
        )

    def _isolates_manager(self, fault: Fault) -> bool:
        managers = set(self.model.setup.manager_hosts)
        return fault.host in managers and fault.others | {fault.host} >= managers

    def _silences(self, host: str, managers: Iterable[str]) -> list[Cause]:
        paths = [Path(process_on(host), process_on(each)) for each in managers]
        return [e.cause for e in self._of_steps if Harm.SILENCE in e.row.harm and any(map(e.covers, paths))]

    def may_lack_leader(self, worker: str, time: float) -> bool:
        """Report whether anything in the round can have ended the worker's session by then."""
        managers = self.model.setup.manager_hosts
        found = self._silences(worker, managers)
        for cause in (each.cause for each in self._of_steps):
            if cause.line.startswith(_RECONNECTING) or (cause.fault and hinders_manager(cause)):
                found.append(cause)
        return any(each.began <= time for each in found)

    def _is_waited_out(self, cause: Cause) -> bool:
        """Report whether the leader waits for the worker (docs/cluster-reference.md, "Failure detection")."""
        fault, setup = cause.fault, self.model.setup
        if fault is None:
            return False
        if fault.announced:
            return cause.ended - cause.began < _ANNOUNCED_RESTART_S
        if fault.host not in setup.manager_hosts or not fault.others >= set(setup.remote_workers):
            return False
        others = {e.cause.fault for e in self._of_steps if Harm.SILENCE in e.row.harm} - {fault}
        return not others or (setup.managers > 1 and self._isolates_manager(fault))

    def may_be_down_from(self, worker: str) -> float:
        """Return the first time at which the worker may be marked down, or infinity."""
        setup = self.model.setup
        silences = [e for e in self._silences(worker, setup.manager_hosts) if not self._is_waited_out(e)]
        # TCP's backoff doubles the time of a cut.
        limit_s, since, until = tolerated_silence_s(setup), -inf, -inf
        for each in sorted(silences, key=lambda each: each.began):
            is_absence = each.what is Kind.OFF or (each.fault and each.fault.daemon)
            since = each.began if each.began > until + setup.heartbeat_s else since
            until = max(until, each.ended + (0 if is_absence else each.ended - each.began))
            if until - since > limit_s:
                return since + limit_s
        return inf

    def is_awaited(self, absence: Cause, wait_s: float, time: float) -> bool:
        """Report whether a peer that waits this long for an absent worker cannot have given up by then."""
        if self.models[0].outdated or not (absence.fault and absence.fault.daemon == "worker"):
            return False
        down_from = self.may_be_down_from(absence.host) if absence.host in self.down else inf
        caught_up = absence.ended + self.pace.limit_s(NEWS_S)
        return min(time, caught_up) < min(absence.began + wait_s, down_from)

    def unexcused_failures(self, failed: Sequence[Life]) -> list[Life]:
        """Return the failed tasks of each service that has more of them than crashes."""
        suspects = [each for each in failed if not self.excuses_on(Harm.FAILED, Path(each, each))]
        counts = Counter(each.owner for each in suspects)
        return [e for e in suspects if counts[e.owner] > len(causes.crashes(self.steps, e.owner))]

    @cached_property
    def ended(self) -> list[Endpoint]:
        alive = self.after.ids()
        return [each for each in self.before.endpoints if each.id not in alive]

    def survived(self, *endpoints: Endpoint) -> bool:
        return not any(each.id == gone.id for each in endpoints for gone in self.ended)

    def _had_to_end(self, task: Endpoint) -> bool:
        gone = self.life(task).gone
        changes = next((e for e in reversed(self.steps) if e.began <= gone), self.steps[0]).model.changes
        return (
            task.owner in changes.replaced
            or task.host in changes.emptied
            or (task.owner, task.host) in changes.barred
            or (self.may_replace(task.owner, task.host) and gone >= self.may_be_down_from(task.host))
        )

    def lost_without_cause(self) -> list[Endpoint]:
        changes = self.model.changes
        suspects = [each for each in self.ended if each.owner != ATTACHED and not self._had_to_end(each)]
        excess = Counter(each.owner for each in suspects) - changes.lost_tasks
        containers = [e for e in self.ended if e.name in DOCKER_CONTAINERS and e.name not in changes.replaced]
        return [each for each in suspects if each.owner in excess] + [
            each for each in containers if each.host not in changes.evicted
        ]


def mtu_range(steps: Sequence[Step], network: Network, host: str) -> range:
    """Return the MTUs that the network may have on the host after all steps (docs/underlay.md, "MTU")."""
    headers = 92 if network.lanes else 84 if network.encrypted else 50
    lowest = highest = network.mtu or UNDERLAY_MTU - headers
    has_lost_esp = any(not (each.daemon or each.disk) for step in steps for each in step.model.faults)
    if network.encrypted and not network.lanes and (has_lost_esp or steps[-1].model.setup.router):
        headers += 8  # workers may have fallen back to ESP in UDP
        lowest = min(lowest, UNDERLAY_MTU - headers)
    for fault, later in _recent_narrowings(steps):
        is_usable = fault.mtu - headers >= (1280 if network.has_ipv6 else 576)
        is_followed = not network.mtu and any(fault.host not in each.model.drained for each in later)
        if fault.host == host or (is_usable and is_followed):
            lowest = min(lowest, fault.mtu - headers)
    return range(lowest, highest + 1)


def _watched_since(steps: Sequence[Step], repaired: float, rise_s: float) -> float:
    """Return when the wait for a larger MTU last began: at the repair, or with a new leader meanwhile."""
    since = repaired
    for step, following in pairwise(steps):
        managers = step.model.setup.manager_hosts
        may_elect = any(each.host in managers and each.daemon != "worker" for each in step.model.faults)
        if may_elect and step.began < since + rise_s:
            since = max(since, following.performed)
    return since


def _recent_narrowings(steps: Sequence[Step]) -> list[tuple[Fault, Sequence[Step]]]:
    """Return the lowered MTUs that may still count, each with the steps since it began."""
    narrowings = []
    for at, step in enumerate(steps):
        for fault in step.model.faults:
            if fault.kind is Kind.NARROWED and fault not in steps[at - 1].model.faults:
                ended = next(each.performed for each in steps[at:] if fault not in each.model.faults)
                narrowings.append((fault, steps[at:], ended))
    rise_s = min(_MTU_RISE_S * 2 ** (len(narrowings) - 1), _LONGEST_MTU_RISE_S)  # each relapse doubles it
    return [
        (fault, later)
        for fault, later, ended in narrowings
        if steps[-1].performed - _watched_since(steps, ended, rise_s) < rise_s
    ]
