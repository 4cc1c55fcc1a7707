"""When a drain or an update may stop a stateful task (docs/cluster.md, "Drain a node")."""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from tests.explore.model.causes import LAUNCH_S
from tests.explore.model.history import Round
from tests.explore.model.slots import Run, specs
from tests.explore.model.state import Model, Service

_PROVEN_S: Final = 5.0
"""How long the other services' replacements must run before a drain stops a stateful task."""


class Remainder(NamedTuple):
    """The numbers of a service's tasks that run elsewhere, and that still serve where they have to leave."""

    elsewhere: int
    held: int


def remainder(
    model: Model,
    service: Service,
    hosts: Sequence[str],
    barred: Sequence[str],
    silent: str = "",
    *,
    is_drain: bool = True,
) -> Remainder:
    """Return what runs once the tasks on `hosts` have left the barred ones in that order, as far as they may.

    A silent host is known only for a pinned service.
    """
    most_down = service.parallelism if service.stateful and service.parallelism else len(hosts)
    down = stranded = hosts.count(silent)
    for count in range(len(barred)):
        stranded = len(hosts) - _running_without(model, service, hosts, {*barred[: count + 1], silent})
        # The replicas of one drained host go down together, unless another is down already.
        down = stranded if is_drain and not down else max(down, min(stranded, most_down))
    return Remainder(len(hosts) - stranded, max(stranded - down, 0))


def _running_without(model: Model, service: Service, hosts: Sequence[str], lost: set[str]) -> int:
    others = set(model.eligible(service)) - lost
    if service.is_pinned or service.replicas is None:
        return sum(each in others for each in hosts)
    return min(len(hosts), len(others)) if service.has_host_port or not others else len(hosts)


def most_empty_slots(round_: Round, run: Run) -> float:
    """Return how many slots may have lacked a process when the run started, its own included.

    There is a limit if only drains and updates can have stopped a stateful service's tasks since the check.
    """
    name, states = run.slot.service, list(specs(round_, run))
    if not states or states[0][0] is not round_.models[0]:
        return inf
    changes, replicas = states[-1][0].changes, states[0][1].replicas
    may_lose_tasks = any(each.daemon != "manager" for each in changes.faults)
    if may_lose_tasks or changes.evicted or changes.restores or changes.lost_tasks[name]:
        return inf
    most = max(e.parallelism or inf if e.stateful and e.replicas == replicas else inf for _, e in states)
    return max([most, *(_stranded_by(host, round_, run) for host in changes.drained)])


def _stranded_by(host: str, round_: Round, run: Run) -> int:
    """Return how many replicas of the run's service may have had no other place than a drained host."""
    hosts = [each.host for each in round_.before.of(run.slot.service)]
    return max(len(hosts) - _running_without(model, e, hosts, {host}) for model, e in specs(round_, run))


def early_stops(
    model: Model, residents: Sequence[Run], later: Sequence[Run], ends: Mapping[Run, float]
) -> Iterator[str]:
    """Describe a drained host's stateful runs that did not stop last. `later` has the newer runs."""
    stateful = [each for each in residents if model.workloads[each.slot.service].stateful]
    others = [each for each in residents if each.slot.service in model.services and each not in stateful]
    replacements = [each for each in later if each.slot in {one.slot for one in others}]
    for run in (each for each in stateful if each in ends):
        yield from (f"{run} ended before {each}" for each in others if ends.get(each, inf) > ends[run])
        for each in replacements:
            if (ran_s := ends[run] - each.started) < _PROVEN_S - LAUNCH_S * model.setup.slowness:
                yield f"{run} ended when {each} had run for {ran_s:.1f} s"
