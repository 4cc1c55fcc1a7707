"""The tasks that balancers and a service's names may choose while others start and stop.

The times are the tasks' own, so these rules need little allowance for a slow machine.
"""

from collections.abc import Iterator, Mapping
from math import inf
from typing import Final, NamedTuple

from tests.explore.model.causes import Life
from tests.explore.model.excuses import BEFOREHAND, NEWS_S, Harm, Path
from tests.explore.model.history import Round
from tests.explore.model.judge import Judge, Result
from tests.explore.model.names import Lookup
from tests.explore.model.routes import Route

_SYN_RETRY_S: Final = 1.0


class Times(NamedTuple):
    unchecked: float = -inf
    """A time by which no health check had connected to the task."""
    signalled: float = inf
    """A time by which it had its stop signal."""
    restarted: float = -inf
    """When its last run began, if it has had several."""


class Choices:
    def __init__(self, round_: Round, times: Mapping[str, Times]) -> None:
        self._round, self._times, self._judge = round_, times, Judge(round_)
        self._holders: dict[str, list[Life]] = {}
        """The tasks that had each address in turn."""
        for life in round_.lives.values():
            for address in life.addresses:
                self._holders.setdefault(address, []).append(life)
        for placement in (round_.before, round_.after):
            for address in (
                one for e in placement.virtual_ips.values() for each in e.values() for one in each
            ):
                self._holders.pop(address, None)

    def mistakes(self, result: Result) -> Iterator[str]:
        for tasks in self._chosen(result):
            if all(found := [list(self._mistakes(each, result)) for each in tasks]):
                yield from (one for each in found for one in each)

    def _mistakes(self, task: Life, result: Result) -> Iterator[str]:
        unchecked, signalled, restarted = self._times.get(task.id, Times())
        # Only its own node is sure to have dropped a task between two runs.
        is_new = restarted == -inf or (
            restarted < result.sent and self._path(task, result).balancer == task.host
        )
        name = f"{task.id}@{task.host}"
        if task.checks_port and is_new and result.finished < unchecked:
            yield f"gets {name} {unchecked - result.finished:.1f} s before its first health check"
        if restarted < signalled < result.sent and signalled + self._withdrawal_s(task, result) < result.sent:
            yield f"gets {name} {result.sent - signalled:.1f} s after its stop signal"
        if isinstance(result.target, Route) and self._ignores_locality(task, result):
            yield f"gets {name} instead of a task on its node"

    def _chosen(self, result: Result) -> list[list[Life]]:
        """Return the tasks that each part of the reply can mean. A fixed address can mean several."""
        target, client = result.target, self._round.life(result.target.source)
        if not result.reply or self._judge.open(Harm.HIDDEN, Path(client, client), result):
            return []
        if isinstance(target, Lookup):
            owners = target.owners(self._round.models[0]) if target.is_shared else ()
            holders = (self._holders.get(each, []) for each in result.reply)
            return [tasks for tasks in holders if all(each.owner in owners for each in tasks)]
        task = self._round.lives.get(result.reply.split()[0])
        if task and task.owner == target.service and self._judge.is_defined(result):
            return [[task, *self._predecessors(task, result)]]
        return []

    def _predecessors(self, task: Life, result: Result) -> Iterator[Life]:
        """Yield the earlier tasks at the answerer's address that the balancer may have chosen instead.

        It chooses at the first SYN, whose repetition follows the address. A frozen one keeps its addresses.
        """
        is_repeated = result.target.protocol == "tcp" and result.finished - result.sent >= _SYN_RETRY_S
        for each in self._round.lives_of(task.owner):
            if each.created < task.created and each.addresses & task.addresses:
                # A balancer keeps a service's last task, even on a dead host, until the managers retire it.
                was_known = result.sent < max(each.gone, each.retired) + self._round.pace.limit_s(NEWS_S)
                if (is_repeated and was_known) or self._judge.open(
                    Harm.FROZEN, self._path(each, result), result
                ):
                    yield each

    def _path(self, task: Life, result: Result) -> Path:
        target = result.target
        if isinstance(target, Route):
            return self._judge.path(target, task)
        return Path(self._round.life(target.source), task, overlay=target.overlay)

    def _steady(self, task: Life, result: Result, *, may_be_demoted: bool = False) -> list[Life]:
        """Return the service's other tasks that the client's node must know to be sound."""
        others = (e for e in self._round.lives_of(task.owner) if e is not task and e.created == -inf)
        counts = self._judge.is_known if may_be_demoted else self._judge.is_sure
        return [each for each in others if counts(self._path(each, result), result)]

    def _withdrawal_s(self, task: Life, result: Result) -> float:
        """Return for how long the task may be chosen after its stop signal."""
        path, round_ = self._path(task, result), self._round
        doubts = self._judge.open(Harm.LAG | Harm.FROZEN | Harm.LOSS, path, result)
        is_withdrawn = isinstance(result.target, Route) and self._judge.has_receipt(path)
        if is_withdrawn:
            doubts = self._judge.open(Harm.LOSS, path, result)
        if any(each.cause.subject != task.id for each in doubts):
            return inf
        # A datagram may have the port of an earlier flow, which moves a moment later.
        is_new = isinstance(result.target, Lookup) or result.target.protocol == "tcp"
        is_direct = is_new and path.balancer == task.host
        limit_s = round_.pace.limit_s
        if self._steady(task, result, may_be_demoted=is_withdrawn):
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
