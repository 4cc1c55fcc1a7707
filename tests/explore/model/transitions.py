"""The tasks that balancers and a service's names may choose while others start and stop.

The times are the tasks' own, so these rules need little allowance for a slow machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from tests.explore.model.causes import Life
from tests.explore.model.excuses import BEFOREHAND, Harm, Path
from tests.explore.model.history import Round
from tests.explore.model.judge import Judge, Result
from tests.explore.model.names import Lookup
from tests.explore.model.routes import Route


class Times(NamedTuple):
    unchecked: float = -inf
    """A time by which no health check had connected to the task."""
    signalled: float = inf
    """A time by which it had its stop signal."""


class Choices:
    def __init__(self, round_: Round, times: Mapping[str, Times]) -> None:
        self._round, self._times, self._judge = round_, times, Judge(round_)
        uses = Counter(one for each in round_.lives.values() for one in each.addresses)
        for placement in (round_.before, round_.after):
            uses.update(one for e in placement.virtual_ips.values() for each in e.values() for one in each)
        self._holders = {one: e for e in round_.lives.values() for one in e.addresses if uses[one] == 1}

    def mistakes(self, result: Result) -> Iterator[str]:
        for task in self._chosen(result):
            unchecked, signalled = self._times.get(task.id, Times())
            name = f"{task.id}@{task.host}"
            if task.checks_port and result.finished < unchecked:
                yield f"gets {name} {unchecked - result.finished:.1f} s before its first health check"
            if signalled < result.sent and signalled + self._withdrawal_s(task, result) < result.sent:
                yield f"gets {name} {result.sent - signalled:.1f} s after its stop signal"
            if isinstance(result.target, Route) and self._ignores_locality(task, result):
                yield f"gets {name} instead of a task on its node"

    def _chosen(self, result: Result) -> list[Life]:
        target, client = result.target, self._round.life(result.target.source)
        if not result.reply or self._judge.open(Harm.HIDDEN, Path(client, client), result):
            return []
        if isinstance(target, Lookup):
            owners = target.owners(self._round.models[0]) if target.is_shared else ()
            return [each for each in map(self._holders.get, result.reply) if each and each.owner in owners]
        task = self._round.lives.get(result.reply.split()[0])
        return [task] if task and task.owner == target.service and self._judge.is_defined(result) else []

    def _path(self, task: Life, result: Result) -> Path:
        target = result.target
        if isinstance(target, Route):
            return self._judge.path(target, task)
        return Path(self._round.life(target.source), task, overlay=target.overlay)

    def _steady(self, task: Life, result: Result) -> list[Life]:
        """Return the service's other tasks that the client's node must know to be sound."""
        others = (e for e in self._round.lives_of(task.owner) if e is not task and e.created == -inf)
        return [each for each in others if self._judge.is_sure(self._path(each, result), result)]

    def _withdrawal_s(self, task: Life, result: Result) -> float:
        """Return for how long the task may be chosen after its stop signal."""
        path, round_ = self._path(task, result), self._round
        doubts = self._judge.open(Harm.LAG | Harm.FROZEN | Harm.LOSS, path, result)
        if any(each.cause.subject != task.id for each in doubts):
            return inf
        # A datagram may have the port of an earlier flow, which moves a moment later.
        is_new = isinstance(result.target, Lookup) or result.target.protocol == "tcp"
        is_direct = is_new and path.balancer == task.host
        limit_s = round_.pace.limit_s
        if self._steady(task, result):
            return limit_s(0.1) if is_direct else max(limit_s(BEFOREHAND), limit_s(0.25))
        # A node that knows no other task uses one whose replacement has started.
        others = (each for each in round_.lives_of(task.owner) if each is not task)
        is_superseded = any(-inf < each.created < result.finished for each in others)
        return limit_s(0.25) if is_direct and not is_superseded else inf

    def _ignores_locality(self, task: Life, result: Result) -> bool:
        host = result.target.via or result.target.source.host
        services = (each.services.get(task.owner) for each in self._round.models)
        if task.host == host or not all(each and each.prefers_node for each in services):
            return False
        return any(each.host == host for each in self._steady(task, result))
