"""Tasks that fit nowhere: why, and when that may be different.

A task that fits nowhere fits somewhere as soon as it fits a node that something happened to: only these are
looked at again. What the reason says of all nodes may be out of date by then. It is made anew at once where
that is little work, and from time to time where it is much.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import steady
from swarmnet.manager.loops.loop import AGAIN, BATCH

_FEW_LOOKS: Final = 1_000
"""All reasons are made anew at once if that takes no more looks at nodes than this."""
_PAUSE_S: Final = 10.0
"""Otherwise a reason is left for so long, and longer if many tasks have it."""


class Kind(NamedTuple):
    """Tasks are of one kind if one fits wherever another one does. A task of no service is a kind by itself;
    those of a global service are of one kind for each node."""

    service_id: str
    task_id: str
    spec_version: int
    node_id: str


def kind_of(task: types.Task) -> Kind:
    return Kind(task.service_id, "" if task.service_id else task.meta.id, task.spec_version, task.node_id)


class Nodes(Protocol):
    """The nodes as a pass sees them."""

    def fits(self, task: types.Task, node_id: str) -> bool: ...

    def why_nowhere(self, task: types.Task) -> str: ...

    @property
    def count(self) -> int: ...

    @property
    def looked_enough(self) -> bool:
        """Whether the pass has held up the leader for long enough."""


@dataclass(slots=True)
class _Unplaced:
    """`task` is one of `count`; `at`: when the reason was made, by the steady clock."""

    task: types.Task
    count: int
    reason: str
    at: float


class Stuck:
    """The tasks that fit nowhere, by kind. What has waited longest is looked at first."""

    def __init__(self) -> None:
        self._unplaced: dict[str, dict[Kind, _Unplaced]] = {}
        self._unchecked: dict[Kind, set[str]] = {}
        """The nodes that something happened to since the last look, by kind."""
        self._outdated: dict[Kind, None] = {}

    def clear(self) -> None:
        for each in (self._unplaced, self._unchecked, self._outdated):
            each.clear()

    def reason(self, kind: Kind) -> str:
        """Why tasks of this kind fit nowhere; empty if they may fit."""
        found = self._unplaced.get(kind.service_id, {}).get(kind)
        return found.reason if found is not None else ""

    def is_sure(self, kind: Kind) -> bool:
        """Whether nothing happened to any node since it was found that such tasks fit nowhere."""
        return kind not in self._unchecked

    def note(self, kind: Kind, task: types.Task, reason: str, now: float) -> None:
        self._unplaced.setdefault(kind.service_id, {})[kind] = _Unplaced(task, 1, reason, steady(now))

    def count(self, service_id: str, kinds: dict[Kind, int]) -> None:
        """Notes how many tasks of each kind still wait. No task of another kind of this service waits."""
        reasons = self._unplaced.pop(service_id, {})
        if left := {kind: each for kind, each in reasons.items() if kind in kinds}:
            self._unplaced[service_id] = left
        for kind, each in left.items():
            each.count = kinds[kind]
        for kind in reasons.keys() - left.keys():
            self._drop(kind)

    def changed(self, node_ids: Collection[str]) -> None:
        """Something happened to these nodes."""
        for kind in (kind for kinds in self._unplaced.values() for kind in kinds) if node_ids else ():
            if not kind.node_id or kind.node_id in node_ids:
                self._unchecked.setdefault(kind, set()).update(node_ids)

    def released(self, nodes: Nodes) -> Iterator[str]:
        """Ids of the services of which a task fits one of these by now."""
        while self._unchecked and not nodes.looked_enough:
            kind = next(iter(self._unchecked))
            node_ids = self._unchecked.pop(kind)
            task = self._unplaced[kind.service_id][kind].task
            if any(nodes.fits(task, each) for each in node_ids):
                self._drop(kind)
                del self._unplaced[kind.service_id][kind]
                yield kind.service_id
            else:
                self._outdated[kind] = None

    def explained(self, nodes: Nodes, now: float) -> Iterator[str]:
        """Ids of the services that have another reason by now."""
        if not self._outdated:
            return
        few = len(self._outdated) * nodes.count <= _FEW_LOOKS
        for kind in list(self._outdated):
            if nodes.looked_enough:
                return
            stuck = self._unplaced[kind.service_id][kind]
            if steady(now) < stuck.at + _pause_s(stuck, few=few):
                continue
            del self._outdated[kind]
            stuck.at, before = steady(now), stuck.reason
            stuck.reason = nodes.why_nowhere(stuck.task)
            if stuck.reason != before:
                yield kind.service_id

    def rest(self, now: float) -> float | None:
        """When to look again, as a plan says it."""
        if self._unchecked:
            return AGAIN
        return now + _PAUSE_S if self._outdated else None

    def _drop(self, kind: Kind) -> None:
        self._unchecked.pop(kind, None)
        self._outdated.pop(kind, None)


def _pause_s(unplaced: _Unplaced, *, few: bool) -> float:
    return 0.0 if few and unplaced.count <= BATCH else _PAUSE_S * max(1.0, unplaced.count / BATCH)
