"""Which workers are alive: one that is silent for three heartbeats is down."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import HEARTBEATS_MISSED_DOWN
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.cluster.stranded_workers import NEVER_TOLD, reconnect_limit_s
from swarmnet.manager.dispatcher.assignment import heartbeat_period_s
from swarmnet.manager.loops.loop import Batch

KINDS = (types.Node, types.Cluster)
Changes: TypeAlias = Callable[[], "Sequence[Event] | None"]
"""Returns the changes of nodes since the last call; None when not all are known: read every node again."""

_ATTENDED_S: Final = 0.5
"""When to look again at a silent node whose last message is still being worked on."""
_LONGEST_WHY: Final = 500
"""Characters that the state keeps of why a node was not let in: a worker's own words may be in there."""

FINDING_S: Final = 15.0
"""What a worker needs at most to find a new leader: 8 s to notice that its manager's host is silent, 3 s at
one that knows no leader yet, a pause of 2 s; and some for a busy machine."""
CROWD: Final = 10
"""So many workers that come back within two heartbeats are a crowd: others may still wait behind them."""
_CROWD_BEATS: Final = 2
CROWD_S_PER_WORKER: Final = 0.1
"""A crowd makes the leader wait for a silent worker so much longer at most, for each worker of the swarm."""


class Liveness:
    """When each worker was last heard of, by a monotonic clock (`now` everywhere here, in seconds). It has to
    stand still while this manager can hear nobody (lag.py): what workers say waits for it then.

    A new leader has heard of nobody, and leaves all nodes as they are: most are back in a moment. One that is
    silent for a heartbeat is unknown then, and down three heartbeats after it must have found this leader.
    One that is heard of is ready again, also if its session began while it was being marked as unknown.
    """

    def __init__(self) -> None:
        self._changes: Changes = not_told
        self._has_read = False
        self._timeout = HeartbeatTimeout()
        self._heard: dict[str, float] = {}
        """When each node spoke last; the one that is silent for longest comes first."""
        self._missed: dict[str, float] = {}
        """Since when this leader waits for nodes that never spoke to it; the longest wait comes first."""
        self._stranded: dict[str, float] = {}
        """Since when it waits for nodes that have to be told first where the managers are
        (cluster/stranded_workers.py), in the same order."""
        self._reconnect_limit_s = 0.0
        self._unknown: set[str] = set()
        """Nodes that are unknown by the state."""
        self._refused: dict[str, str] = {}
        """Why nodes that would come were not let in."""
        self._attended: Counter[str] = Counter()

    def begin(self, changes: Changes | None = None) -> None:
        """This manager leads from now on. Without `changes` each pass reads all nodes."""
        self._changes = changes or not_told
        self._has_read = False
        self._timeout = HeartbeatTimeout()
        self._heard.clear()
        self._missed.clear()
        self._stranded.clear()
        self._unknown.clear()
        self._refused.clear()

    def heard(self, node_id: str, now: float) -> None:
        """Called when the node spoke in its session: it lives."""
        self._timeout.heard(self._heard.pop(node_id, None), now)
        self._missed.pop(node_id, None)
        self._stranded.pop(node_id, None)
        self._refused.pop(node_id, None)
        self._heard[node_id] = now

    def refused(self, node_id: str, why: str) -> None:
        """Called when the node was not let in. It goes on trying, and is silent by the state."""
        self._refused[node_id] = why if len(why) <= _LONGEST_WHY else f"{why[:_LONGEST_WHY]} ..."

    @contextmanager
    def attending(self, node_id: str) -> Iterator[None]:
        """Wraps the work on what a node said: meanwhile the node is not silent, however long it takes."""
        self._attended[node_id] += 1
        try:
            yield
        finally:
            self._attended[node_id] -= 1
            if not self._attended[node_id]:
                del self._attended[node_id]

    def plan(self, transaction: Transaction, now: float) -> float | None:
        cluster = next(iter(transaction.scan(types.Cluster)), None)
        self._timeout.adopt(heartbeat_period_s(cluster), now)
        self._adopt_reconnect_limit(reconnect_limit_s(cluster), now)
        self._catch_up(transaction, now)
        marks = _Marks(transaction)
        dues = [self._give_up(marks, self._heard, now), self._give_up(marks, self._missed, now, FINDING_S)]
        dues.append(self._give_up(marks, self._stranded, now, self._reconnect_limit_s))
        dues.append(self._doubt(marks, cluster, now))
        if cluster is not None and cluster.stranded and not self._missed:
            _end_stranding(transaction, cluster)
        marks.all([each for each in self._unknown if each in self._heard], types.NODE_STATE_READY, "")
        self._tell_refusals(marks)
        return min((each for each in dues if each is not None), default=None)

    def _adopt_reconnect_limit(self, limit_s: float, now: float) -> None:
        """A limit that gets shorter counts from now on, unless the former one is over sooner."""
        if (less_s := self._reconnect_limit_s - limit_s) > 0:
            self._stranded = {node_id: min(now, since + less_s) for node_id, since in self._stranded.items()}
        self._reconnect_limit_s = limit_s

    def _catch_up(self, transaction: Transaction, now: float) -> None:
        """Wait for every worker that is not down, and for nobody else."""
        events = self._changes()
        if events is None or not self._has_read:
            self._has_read = True
            changed = set(transaction.ids(types.Node))
            changed |= self._heard.keys() | self._missed.keys() | self._stranded.keys()
        else:
            found = (event.new if event.new is not None else event.old for event in events)
            changed = {each.meta.id for each in found if each is not None}
        for node_id in changed:
            self._note(node_id, transaction.peek(types.Node, node_id), now)

    def _note(self, node_id: str, node: types.Node | None, now: float) -> None:
        self._unknown.discard(node_id)
        if node is None or not _is_awaited(node):
            self._heard.pop(node_id, None)
            self._missed.pop(node_id, None)
            self._stranded.pop(node_id, None)
            return
        if node_id not in self._heard and node.stranded:
            self._stranded.setdefault(node_id, self._missed.pop(node_id, now))
        elif node_id not in self._heard:
            self._missed.setdefault(node_id, now)
        if node.state == types.NODE_STATE_UNKNOWN:
            self._unknown.add(node_id)

    def _give_up(
        self, marks: _Marks, silent: Mapping[str, float], now: float, finding_s: float = 0.0
    ) -> float | None:
        """Marks the nodes that are due as down. Returns when to look again."""
        workers = len(self._heard) + len(self._missed) + len(self._stranded)
        due, next_at = _due(
            silent, lambda since: self._timeout.down_at(since, workers, finding_s=finding_s), now
        )
        for node_id in due:  # a session may have said its last when its node was down or gone already
            self._note(node_id, marks.transaction.peek(types.Node, node_id), now)
        due = [each for each in due if each in silent]
        why = f"no heartbeat for {self._timeout.limit_s + finding_s:g} s"
        marks.all([each for each in due if each not in self._attended], types.NODE_STATE_DOWN, why)
        return now + _ATTENDED_S if due else next_at

    def _doubt(self, marks: _Marks, cluster: types.Cluster | None, now: float) -> float | None:
        due, next_at = _due(self._missed, self._timeout.unknown_at, now)
        stranded = cluster is not None and cluster.stranded
        known = () if stranded else self._unknown
        why = NEVER_TOLD if stranded else "not heard of since a new manager leads"
        doubted = [each for each in due if each not in self._attended and each not in known]
        marks.all(doubted, types.NODE_STATE_UNKNOWN, why, stranded=stranded)
        return next_at

    def _tell_refusals(self, marks: _Marks) -> None:
        """Say why silent nodes were not let in, which says more than that they are silent."""
        for node_id, why in list(self._refused.items()):
            node = marks.transaction.peek(types.Node, node_id)
            if node is None or node.role != types.ROLE_WORKER:
                del self._refused[node_id]
            elif node.state != types.NODE_STATE_READY and node.message != why:
                marks.tell(node, why)


def _end_stranding(transaction: Transaction, cluster: types.Cluster) -> None:
    """Called when all stranded nodes are marked, or back."""
    changed = transaction.edit(cluster)
    changed.stranded = False
    transaction.put(changed)


class _Marks:
    """What one pass writes: the rest is left to the next, which its commit wakes."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction = transaction
        self._batch = Batch()

    def all(
        self,
        node_ids: Collection[str],
        state: types.NodeState.ValueType,
        message: str,
        *,
        stranded: bool = False,
    ) -> None:
        for node_id in node_ids:
            if self._batch.full:
                return
            node = self.transaction.get(types.Node, node_id)
            if node is None or not _is_awaited(node):
                continue
            if (node.state, node.stranded) != (state, stranded):
                changed = self.transaction.edit(node)
                changed.state, changed.message, changed.stranded = state, message, stranded
                self.transaction.put(changed)
                self._batch.add(changed)

    def tell(self, node: types.Node, message: str) -> None:
        if not self._batch.full:
            changed = self.transaction.edit(node)
            changed.message = message
            self.transaction.put(changed)
            self._batch.add(changed)


def _due(
    silent: Mapping[str, float], at: Callable[[float], float], now: float
) -> tuple[list[str], float | None]:
    """Ids of the nodes whose time has come, and when that of the next one comes. `silent` has the node first
    that is silent for longest."""
    due: list[str] = []
    for node_id, since in silent.items():
        if now < (then := at(since)):
            return due, then
        due.append(node_id)
    return due, None


def _is_awaited(node: types.Node) -> bool:
    """Whether the node's silence counts. One that is not let in yet may be silent."""
    return node.role == types.ROLE_WORKER and node.state != types.NODE_STATE_DOWN and not node.unconfirmed


def not_told() -> None:
    """Stands for changes that nobody follows."""


class HeartbeatTimeout:
    """Three heartbeats, and longer only where the delay may not be the worker's own.

    A heartbeat period that gets shorter says nothing of the past. And while a crowd comes back, after a
    change of leader or a broken switch, whoever is still silent may be waiting at the leader's door: it has
    time until the crowd has passed. Each worker comes back once, so that ends.
    """

    def __init__(self) -> None:
        self.period_s = 0.0
        self._lenient_until = 0.0
        self._back: deque[float] = deque(maxlen=CROWD)
        """When the last few workers came back from a silence."""

    @property
    def limit_s(self) -> float:
        return HEARTBEATS_MISSED_DOWN * self.period_s

    def adopt(self, period_s: float, now: float) -> None:
        """The heartbeat period is this one from now on. Whoever has yet to hear of a shorter one speaks
        within an old period, and has the new limit from then on."""
        if period_s < self.period_s:
            all_know_at = now + self.period_s
            self._lenient_until = max(self._lenient_until, all_know_at + HEARTBEATS_MISSED_DOWN * period_s)
        self.period_s = period_s

    def heard(self, last: float | None, now: float) -> None:
        """Called when a worker speaks. `last` is when it spoke before; None: never to this leader."""
        if last is None or now - last > _CROWD_BEATS * self.period_s:
            self._back.append(now)

    def unknown_at(self, since: float) -> float:
        """When a new leader, which waits for a worker since then, marks it as unknown."""
        return max(since + self.period_s, self._crowd_passes_at())

    def down_at(self, since: float, workers: int, *, finding_s: float = 0.0) -> float:
        """When a worker that is silent since then is down, in a swarm of so many workers. `finding_s`: what
        it may need to find this leader first."""
        due = since + self.limit_s
        return max(
            due + finding_s,
            self._lenient_until,
            min(self._crowd_passes_at(), due + CROWD_S_PER_WORKER * workers),
        )

    def _crowd_passes_at(self) -> float:
        return self._back[0] + _CROWD_BEATS * self.period_s if len(self._back) == CROWD else 0.0
