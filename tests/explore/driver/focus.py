"""The choice of probes during a round: few that cannot be judged, and more where tasks start or stop."""

import random
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from tests.explore.driver.phases import Phases
from tests.explore.driver.swarm import Swarm
from tests.explore.model.access import Verdict
from tests.explore.model.names import Lookup, rare_lookups
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import ATTACHED, Kind

Target = Route | Lookup
_DRAWS: Final = 4
"""The last draw is taken as it is, because losses must still be seen to be compared with `status`."""


class Focus:
    def __init__(self, swarm: Swarm, phases: Phases) -> None:
        self._swarm, self._phases = swarm, phases
        self._first = self._model = swarm.model
        self._tasks = {each.id for each in swarm.placement.endpoints if each.owner != ATTACHED}
        self._ended: set[str] = set()
        self._holders = {
            one: e.id for e in swarm.placement.endpoints for each in e.addresses.values() for one in each
        }
        self._rare = [each for each in rare_lookups(swarm.model, swarm.placement) if all(each.answers)]
        self._fixed = swarm.model.holders()
        routes = all_routes(swarm.model, swarm.placement) if self._fixed else ()
        direct = (each for each in routes if each.address in self._fixed and each.flow is Flow.NEW)
        self._to_fixed = [each for each in direct if each.verdict(swarm.model).passes]
        self._obsolete: list[Lookup] = []
        self._is_moot = cache(self._find_moot)
        self._near: dict[tuple[str, str], list[list[Target]]] = {}

    def choose(self, groups: Sequence[Sequence[Target]], count: int) -> Iterator[Target]:
        """Yield `count` targets of each group, and a few for one service whose tasks are changing."""
        state = self._swarm.model, self._tasks - {each.task for each in self._swarm.journal.alive()}
        if state[0] is not self._model or state[1] != self._ended:
            self._model, self._ended = state
            self._is_moot.cache_clear()
            self._obsolete = [
                e for e in self._rare if self._names_ended(e) and e.source.id not in self._ended
            ]
        if self._rare:
            yield self._draw(self._rare)
        if self._to_fixed:
            yield from (self._draw(self._to_fixed) for _ in range(2))
        if self._obsolete and random.random() < 0.3:  # for `ended_endpoints_stay_gone`
            yield random.choice(self._obsolete)
        for group in filter(None, groups):
            yield from (self._draw(group) for _ in range(count))
        if changing := self._phases.changing():
            if (place := random.choice(changing)) not in self._near:
                self._near[place] = self._groups_near(set().union(*groups), *place)
            yield from (
                e for e in map(self._draw, filter(None, self._near[place])) if e.source.id not in self._ended
            )

    def _draw(self, group: Sequence[Target]) -> Target:
        drawn = random.choices(group, k=_DRAWS)
        return next((each for each in drawn if not self._is_moot(each)), drawn[-1])

    def _groups_near(self, targets: set[Target], name: str, host: str) -> list[list[Target]]:
        """Return the service's balancers and lists of tasks: all, those on the host, and its own."""
        routes = [e for e in targets if isinstance(e, Route) and e.service == name]
        routes = [each for each in routes if each.verdict(self._first).passes]
        labels = [f"tasks.{name}"] + [name] * (
            name in self._first.services and self._first.services[name].dnsrr
        )
        lookups = [e for e in targets if isinstance(e, Lookup) and e.label in labels and all(e.answers)]
        return [
            routes,
            [each for each in routes if (each.via or each.source.host) == host],
            lookups,
            [each for each in lookups if each.source.host == host],
            [each for each in lookups if each.source.owner == name],
        ]

    def _names_ended(self, lookup: Lookup) -> bool:
        return bool(lookup.answers[0]) and self._ended.issuperset(map(self._holders.get, lookup.answers[0]))

    def _find_moot(self, target: Target) -> bool:
        """Report whether almost any result would be excused."""
        model = self._model
        if target.source.id in self._ended:
            return True
        if isinstance(target, Lookup):
            if self._names_ended(target):
                return True
            stopped = (e.host for e in model.faults if (e.kind, e.daemon) == (Kind.STOPPED, "worker"))
            return target.source.host in stopped or target.basis(model) != target.basis(self._first)
        if any(
            each.kind is Kind.OFF and each.host in (target.source.host, target.via) for each in model.faults
        ):
            return True
        has_ended = target.address not in self._fixed and all(e.id in self._ended for e in target.servers)
        return has_ended or target.verdict(model) is Verdict.UNDEFINED
