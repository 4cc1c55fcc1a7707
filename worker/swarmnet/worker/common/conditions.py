"""The worker's current conditions, collected from the components that observe them."""

from collections.abc import Callable, Iterable
from itertools import chain, groupby, islice

import structlog

from swarmnet.api.v1.types_pb2 import NodeCondition
from swarmnet.core.limits import MAX_CONDITIONS_OF_A_KIND
from swarmnet.core.network.faults.conditions import describe

log = structlog.get_logger()


class Conditions:
    """The conditions of all sources, with the narrowest paths first. `on_change` runs when they change."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._by_source: dict[str, list[NodeCondition]] = {}
        self.current: list[NodeCondition] = []

    def set(self, source: str, conditions: Iterable[NodeCondition]) -> None:
        """Replace the conditions of one source."""
        if (given := list(conditions)) == self._by_source.get(source, []):
            return
        self._by_source[source], before = given, self.current
        ordered = sorted(
            chain(*self._by_source.values()), key=lambda e: (e.kind, e.mtu, e.SerializeToString())
        )
        self.current = [
            e
            for _, kind in groupby(ordered, lambda e: e.kind)
            for e in islice(kind, MAX_CONDITIONS_OF_A_KIND)
        ]
        began = [describe(each, "this host") for each in self.current if each not in before]
        ended = [describe(each, "this host").message for each in before if each not in self.current]
        # A condition whose remedy alone has changed neither ends nor begins.
        for advice in (each for each in began if each.message not in ended):
            log.warning("condition began", condition=advice.message, fix=advice.fix)
        for message in (each for each in ended if all(each != advice.message for advice in began)):
            log.info("condition ended", condition=message)
        if self.current != before:
            self._on_change()
