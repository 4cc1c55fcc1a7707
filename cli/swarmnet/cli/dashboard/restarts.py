"""Recent task restarts of each service, for the dashboard."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.text.timestamps import seconds

PARTS: Final = 30
PART_S: Final = 120.0

ENDED: Final = frozenset(
    {
        types.TASK_STATE_COMPLETE,
        types.TASK_STATE_FAILED,
        types.TASK_STATE_REJECTED,
        types.TASK_STATE_ORPHANED,
    }
)
"""States of tasks that ended without being asked to stop."""


class Restarts:
    """A restart counter per service. It outlives the managers' limited task history."""

    def __init__(self) -> None:
        self._known: frozenset[str] = frozenset()
        self._counts: defaultdict[str, Counter[int]] = defaultdict(Counter)

    def add(self, tasks: Iterable[types.Task]) -> None:
        """Count the restarts among `tasks` that were not counted before."""
        ended = {each.meta.id: each for each in tasks if each.state in ENDED and _was_replaced(each)}
        for id_ in ended.keys() - self._known:
            task = ended[id_]
            self._counts[task.service_id][int(seconds(task.state_at) // PART_S)] += 1
        self._known = frozenset(ended)

    def counts(self, now_s: float) -> Mapping[str, Sequence[int]]:
        """Return the restarts per service in each two-minute bucket of the last hour, oldest first.

        Services without restarts are omitted.
        """
        last = int(now_s // PART_S)
        buckets = range(last - PARTS + 1, last + 1)
        for id_, counts in list(self._counts.items()):
            if max(counts) < buckets[0]:
                del self._counts[id_]
        return {id_: [counts[bucket] for bucket in buckets] for id_, counts in self._counts.items()}


def _was_replaced(task: types.Task) -> bool:
    return may_restart(task, (), task.spec.restart)
