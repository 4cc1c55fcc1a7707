"""How often the tasks of each service had to be started anew, of late."""

from __future__ import annotations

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
"""The states of tasks that ended by themselves, and not because somebody stopped them."""


class Restarts:
    """Counts the restarts. Managers keep the last ended tasks of each place only: what they forget was
    counted here by then."""

    def __init__(self) -> None:
        self._known: frozenset[str] = frozenset()
        self._counts: defaultdict[str, Counter[int]] = defaultdict(Counter)

    def add(self, tasks: Iterable[types.Task]) -> None:
        """Counts what is new among all tasks that there are now."""
        ended = {each.meta.id: each for each in tasks if each.state in ENDED and _was_replaced(each)}
        for id_ in ended.keys() - self._known:
            task = ended[id_]
            self._counts[task.service_id][int(seconds(task.state_at) // PART_S)] += 1
        self._known = frozenset(ended)

    def counts(self, now_s: float) -> Mapping[str, Sequence[int]]:
        """The restarts by service, in each part of the last hour, the present one last. Services without any
        are left out."""
        last = int(now_s // PART_S)
        parts = range(last - PARTS + 1, last + 1)
        for id_, counts in list(self._counts.items()):
            if max(counts) < parts[0]:
                del self._counts[id_]
        return {id_: [counts[part] for part in parts] for id_, counts in self._counts.items()}


def _was_replaced(task: types.Task) -> bool:
    return may_restart(task, (), task.spec.restart)
