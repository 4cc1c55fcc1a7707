"""Who may have a fixed address, and who must answer on it, while it passes from task to task."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from tests.explore.model.causes import Life
from tests.explore.model.history import Round
from tests.explore.model.judge import Judge, Result
from tests.explore.model.routes import Route, ToEndpoint


class Sighting(NamedTuple):
    """An address in the managers' listing."""

    address: str
    user: str
    """The service if a task has the address, and otherwise a description."""
    asked: float
    answered: float


def holder(round_: Round, address: str, begin: float, end: float) -> str:
    """Return the service that had fixed the address for this whole period, if any."""
    first = max(sum(each.performed <= begin for each in round_.steps) - 1, 0)
    names = {each.model.holders().get(address, "") for each in round_.steps[first:] if each.began <= end}
    return names.pop() if len(names) == 1 else ""


def misassignments(round_: Round, sightings: Iterable[Sighting]) -> Iterator[str]:
    for address, user, *period in sightings:
        if (name := holder(round_, address, *period)) not in ("", user):
            yield f"{user} has {address}, which {name} has fixed"
    for address, name in round_.model.holders().items():
        is_steady = holder(round_, address, round_.steps[0].began, round_.applied)
        for task in round_.lives_of(name) if is_steady else map(round_.life, round_.after.of(name)):
            if task.addresses and address not in task.addresses:  # no listing has shown a very short task
                yield f"{name}@{task.host} ({task.id}) has {sorted(task.addresses)} instead of {address}"


class Handovers:
    """The rulings on probes of fixed addresses. `Judge` alone would accept anything after a task's end."""

    def __init__(self, round_: Round) -> None:
        self._round, self._judge = round_, Judge(round_)
        self._redirect = cache(_redirect)
        self._reached: dict[tuple[str, str], dict[Life, float]] = {}
        """For each client and address, when each task first answered."""
        self.answered_by_successors = 0

    def mistakes(self, results: Iterable[Result]) -> Iterator[tuple[Result, str]]:
        start, fixed = self._round.steps[0].began, self._round.models[0].holders()
        direct = (e for e in results if isinstance(e.target, ToEndpoint) and e.target.address in fixed)
        for result in sorted(direct, key=lambda each: each.finished):
            if name := holder(self._round, result.target.address, start, result.finished):
                tasks = {each.id: each for each in self._round.lives_of(name)}
                if text := self._wrong_answerer(result, tasks) or self._missed_successor(result, tasks):
                    yield result, text

    def _wrong_answerer(self, result: Result, tasks: dict[str, Life]) -> str:
        """Describe an answer of a stranger, or of a task whose successor the client has reached already."""
        if not result.reply:
            return ""
        route, answerer = result.target, result.reply.split()[0]
        if (task := tasks.get(answerer)) is None:
            return f"{answerer} answers, which is no task of the service"
        self.answered_by_successors += answerer != route.servers[0].id
        reached = self._reached.setdefault((route.source.id, route.address), {})
        reached.setdefault(task, result.finished)
        for newer in (e for e, at in reached.items() if e.created > task.created and at < result.sent):
            return f"{answerer}@{task.host} has taken the address back from {newer.id}@{newer.host}"
        return ""

    def _missed_successor(self, result: Result, tasks: dict[str, Life]) -> str:
        route, judge = result.target, self._judge
        for task in (e for e in tasks.values() if e.id != route.servers[0].id and e.created <= result.sent):
            if judge.is_sure(judge.path(route, task), result) and (
                mistake := judge.rule(result._replace(target=self._redirect(route, task))).mistake
            ):
                return f"{mistake}, although {task.id}@{task.host} has the address"
        return ""


def _redirect(route: Route, task: Life) -> Route:
    return replace(route, servers=(replace(route.servers[0], id=task.id, host=task.host),))
