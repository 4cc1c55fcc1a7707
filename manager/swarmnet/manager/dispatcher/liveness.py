"""Worker failure detection: a worker that is silent for three heartbeat periods is marked down."""

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from heapq import nlargest
from itertools import islice
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.identity.node_status import absence_of, set_node_message
from swarmnet.core.limits import HEARTBEATS_MISSED_DOWN
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.cluster.stranded_workers import STRANDED_MESSAGE, reconnect_limit_s
from swarmnet.manager.dispatcher.assignment import heartbeat_period_s
from swarmnet.manager.dispatcher.running_hosts import RunningHosts
from swarmnet.manager.dispatcher.uplink import Link, Uplink
from swarmnet.manager.loops.loop import Batch

KINDS = (types.Node, types.Cluster)
Changes: TypeAlias = Callable[[], "Sequence[Event] | None"]
"""Returns the node changes since the last call, or None if some were lost and all nodes must be read."""

_PROCESSING_RECHECK_S: Final = 0.5
"""The delay before rechecking a silent node whose last message is still being processed, or that an
outage excuses.
"""

FIND_LEADER_S: Final = 15.0
"""The most time that a worker needs to find a new leader: 8 s to notice that its manager's host is silent, 3
s at a manager that knows no leader yet, a pause of 2 s, and a margin for a busy machine.
"""
STORM_RECONNECTS: Final = 10
"""This many reconnects within two heartbeat periods are a reconnect storm: more workers may be queued behind.
"""
_STORM_BEATS: Final = 2
STORM_S_PER_WORKER: Final = 0.1
"""The most that a reconnect storm extends a heartbeat timeout, per worker in the swarm."""
_OUTAGE_BEATS: Final = 1.5
"""Every connected worker is heard within this many heartbeat periods."""
_OUTAGE_LIMIT_S: Final = 300.0
_RESTART_BEATS: Final = 21
_RESTART_LIMIT_S: Final = 105.0
"""An announced restart extends the heartbeat timeout by the shorter of these: to two minutes by default."""


@dataclass(frozen=True)
class _Outage:
    """A silence of workers that is probably the leader's own fault, and so marks none of them down."""

    heard_from: float
    """Workers that were last heard before this time had failed already."""
    until: float
    is_ambiguous: bool = False
    """The silent hosts may as well be dead, so the worker on this host stands in for them."""

    def excuses(self, last_contact: float, now: float) -> bool:
        return last_contact >= self.heard_from and now < self.until


class Liveness:
    """Tracks each worker's last contact, and plans changes of the nodes' states.

    `now` is in seconds on a monotonic clock that stops while this manager is stalled (lag.py), because the
    workers' messages are then waiting unread.

    A new leader leaves all nodes as they are, since most reconnect within moments. A node becomes unknown
    after one silent heartbeat period, and down three periods after it must have found this leader. Any
    contact makes it ready again, even if its session began while it was being marked unknown.

    In two cases, silent workers are excused instead of down until they have had time to return: if all fall
    silent together, so that the first to return would take over all tasks, and if `uplink` suggests that this
    host is cut off from all others. Like a down worker, an excused one must register and report again.

    A worker that announced a restart has a longer timeout. The silence after any announced departure is no
    evidence that this host is cut off.

    The commit that marks a worker down also says whether its host still runs, since tasks are replaced at
    once. So `hosts` are probed while their workers are merely quiet.
    """

    def __init__(self, uplink: Uplink) -> None:
        self._uplink = uplink
        self.hosts = RunningHosts(FIND_LEADER_S)
        self._changes: Changes = unknown_changes
        self._has_read = False
        self._timeout = HeartbeatTimeout()
        self._last_contact: dict[str, float] = {}
        """The time of each node's last message, oldest first."""
        self._never_seen: dict[str, float] = {}
        """When the leader began to wait for each node that has not contacted it, oldest first."""
        self._stranded: dict[str, float] = {}
        """The same for stranded nodes, which do not know the managers' addresses
        (cluster/stranded_workers.py).
        """
        self._reconnect_limit_s = 0.0
        self._unknown: set[str] = set()
        """Nodes whose stored state is unknown."""
        self._excused: dict[str, str] = {}
        """The stored stand-in of each excused node among them, or ""."""
        self._processing: Counter[str] = Counter()
        self._local: set[str] = set()
        """The workers on this host."""
        self._departures: dict[str, types.Departure.ValueType] = {}
        self._outage: _Outage | None = None
        self._isolation: _Outage | None = None
        self._link_down_at = -math.inf

    def begin(self, changes: Changes | None = None) -> None:
        """Forget all workers' heartbeats on becoming leader. Without `changes`, each pass reads all nodes."""
        self.hosts.clear()
        self._changes = changes or unknown_changes
        self._has_read = False
        self._timeout = HeartbeatTimeout()
        self._last_contact.clear()
        self._never_seen.clear()
        self._stranded.clear()
        self._unknown.clear()
        self._excused.clear()
        self._local.clear()
        self._departures.clear()
        self._outage = self._isolation = None

    def record_contact(self, node_id: str, now: float) -> None:
        """Record that the node sent a message in its session."""
        self._detect_outage(now)
        self._timeout.record_contact(self._last_contact.pop(node_id, None), now)
        self._never_seen.pop(node_id, None)
        self._stranded.pop(node_id, None)
        self._last_contact[node_id] = now

    def _detect_outage(self, now: float) -> None:
        """Begin or extend an outage if no worker is heard, and the last two fell silent together."""
        if self._timeout.is_shortening(now):
            return
        quiet_s = _OUTAGE_BEATS * self._timeout.period_s
        match list(islice(reversed(self._last_contact.values()), 2)):
            case [last, previous] if last - previous < quiet_s < now - last:
                self._outage = _Outage(last - quiet_s, min(now + FIND_LEADER_S, last + _OUTAGE_LIMIT_S))

    def _detect_isolation(self, transaction: Transaction, now: float) -> float | None:
        """Track whether this host is cut off, while no other host's worker is heard. Return the next check.

        With its link up, that takes two workers that fell silent together: one alone has more likely failed.
        """
        if not (remote := self._last_remote(now)):
            return None
        quiet_s, last = _OUTAGE_BEATS * self._timeout.period_s, remote[0][0]
        if now < last + quiet_s:
            return last + quiet_s
        together = len(remote) == 2 and last - remote[1][0] < quiet_s and not self._timeout.is_shortening(now)
        if self._uplink.recovered:
            together &= all(node_id in self._last_contact for _, node_id in remote)
        # Managers need no access to the gossip port, but a host with a worker has it.
        nodes = (transaction.peek(types.Node, node_id) for _, node_id in remote if together and self._local)
        link = self._uplink.check([each.address for each in nodes if each is not None])
        if link is Link.DOWN:
            self._link_down_at = now
            self._isolation = _Outage(last - quiet_s, now + self._timeout.limit_s + FIND_LEADER_S)
        elif link is Link.UNKNOWN and together:
            limit = max(last, self._link_down_at) + _OUTAGE_LIMIT_S
            is_ambiguous = now >= self._link_down_at + FIND_LEADER_S
            self._isolation = _Outage(last - quiet_s, min(now + FIND_LEADER_S, limit), is_ambiguous)
        elif link is Link.WORKS and self._link_down_at < last and now < last + self._timeout.limit_s:
            self._isolation = None  # it began only because the probes had not answered yet
        return now + _PROCESSING_RECHECK_S

    def _last_remote(self, now: float) -> list[tuple[float, str]]:
        """Return the two workers of other hosts that fell silent last, with the times, newest first."""
        found: list[tuple[float, str]] = []
        recently = now - _OUTAGE_BEATS * self._timeout.period_s
        for silent in self._last_contact, self._never_seen:
            remote = (each for each in reversed(silent) if each not in self._local)
            expected = (each for each in remote if each not in self._departures or silent[each] > recently)
            found += ((silent[each], each) for each in islice(expected, 2))
        return nlargest(2, found)

    def _is_excused(self, node_id: str, since: float, now: float) -> bool:
        if self._isolation is not None and self._isolation.excuses(since, now):
            return True
        return node_id in self._last_contact and self._outage is not None and self._outage.excuses(since, now)

    def _is_restarting(self, node_id: str, since: float, now: float) -> bool:
        is_announced = self._departures.get(node_id) == types.DEPARTURE_RESTART
        return is_announced and now < since + self._timeout.restart_limit_s

    def _is_heard(self, node_id: str, now: float) -> bool:
        last = self._last_contact.get(node_id)
        return last is not None and now < last + self._timeout.limit_s

    def recently_heard(self, now: float) -> list[str]:
        """Return the workers that have missed no heartbeat."""
        recently = now - _OUTAGE_BEATS * self._timeout.period_s
        return [node_id for node_id, last in self._last_contact.items() if last > recently]

    @contextmanager
    def processing(self, node_id: str) -> Iterator[None]:
        """Keep the node from timing out while one of its messages is being processed."""
        self._processing[node_id] += 1
        try:
            yield
        finally:
            self._processing[node_id] -= 1
            if not self._processing[node_id]:
                del self._processing[node_id]

    def plan(self, transaction: Transaction, now: float) -> float | None:
        cluster = next(iter(transaction.scan(types.Cluster)), None)
        self._timeout.adopt(heartbeat_period_s(cluster), now)
        self._adopt_reconnect_limit(reconnect_limit_s(cluster), now)
        self._catch_up(transaction, now)
        self._detect_outage(now)
        updates = _NodeUpdates(transaction)
        dues = [
            self._detect_isolation(transaction, now),
            self._watch_hosts(updates, now),
            self._mark_down(updates, self._last_contact, now),
            self._mark_down(updates, self._never_seen, now, FIND_LEADER_S),
        ]
        dues.append(self._mark_down(updates, self._stranded, now, self._reconnect_limit_s))
        dues.append(self._mark_unknown(updates, cluster, now))
        if cluster is None or not cluster.stranded:
            self._mark_excused(updates, now)
        elif not self._never_seen:
            _end_stranding(transaction, cluster)
        heard = [each for each in self._unknown - self._excused.keys() if self._is_heard(each, now)]
        updates.all(heard, types.NODE_STATE_READY, "")
        return min((each for each in dues if each is not None), default=None)

    def _adopt_reconnect_limit(self, limit_s: float, now: float) -> None:
        """Set how long workers that know no current manager address may stay away before being marked down.

        A shorter limit counts from now, unless the old one would expire sooner.
        """
        if (less_s := self._reconnect_limit_s - limit_s) > 0:
            self._stranded = {node_id: min(now, since + less_s) for node_id, since in self._stranded.items()}
        self._reconnect_limit_s = limit_s

    def _catch_up(self, transaction: Transaction, now: float) -> None:
        """Read the nodes' changes, so that heartbeats are expected from exactly the workers not yet down."""
        events = self._changes()
        if events is None or not self._has_read:
            self._has_read = True
            changed = set(transaction.ids(types.Node))
            changed |= self._last_contact.keys() | self._never_seen.keys() | self._stranded.keys()
            changed |= self.hosts.flagged.keys()
        else:
            found = (event.new if event.new is not None else event.old for event in events)
            changed = {each.meta.id for each in found if each is not None}
        for node_id in changed:
            self._track(node_id, transaction.peek(types.Node, node_id), now)

    def _track(self, node_id: str, node: types.Node | None, now: float) -> None:
        self.hosts.track(node_id, node, now)
        self._unknown.discard(node_id)
        self._excused.pop(node_id, None)
        self._local.discard(node_id)
        self._departures.pop(node_id, None)
        if node is None or not _is_awaited(node):
            self._last_contact.pop(node_id, None)
            self._never_seen.pop(node_id, None)
            self._stranded.pop(node_id, None)
            return
        if node_id not in self._last_contact and node.stranded:
            self._stranded.setdefault(node_id, self._never_seen.pop(node_id, now))
        elif node_id not in self._last_contact:
            self._never_seen.setdefault(node_id, now)
        if node.capabilities.departure:
            self._departures[node_id] = node.capabilities.departure
        if node.state == types.NODE_STATE_UNKNOWN:
            self._unknown.add(node_id)
            if absence_of(node) == types.ABSENCE_EXCUSED:
                self._excused[node_id] = node.stand_in_node_id
        if self._uplink.is_local(node):
            self._local.add(node_id)

    def _watch_hosts(self, updates: _NodeUpdates, now: float) -> float | None:
        """Choose the hosts to probe, and clear `host_runs` where it has expired. Return the next check."""
        if not is_enabled(updates.transaction, Feature.SINGLE_WRITERS):
            return None
        hosts, quiet_s = self.hosts, _OUTAGE_BEATS * self._timeout.period_s
        quiet: list[str] = []
        dues: list[float | None] = []
        for silent in self._last_contact, self._never_seen, self._stranded:
            due, next_at = _due(silent, lambda since: since + quiet_s, now)
            quiet += due
            dues.append(next_at)
        hosts.choose(updates.transaction, quiet, self._timeout.period_s)
        if hosts.flagged and self._may_be_cut_off(now):
            hosts.excuse(now)
        for node_id in hosts.flagged:
            if now < (until := hosts.runs_until(node_id)):
                dues.append(until)
            else:
                updates.clear_host_runs(node_id)
        if quiet or hosts.flagged:
            dues.append(now + hosts.round_s)  # changes of tasks and services do not wake this loop
        return min((each for each in dues if each is not None), default=None)

    def _may_be_cut_off(self, now: float) -> bool:
        is_isolated = self._isolation is not None and now < self._isolation.until
        return is_isolated or self._uplink.check(()) is Link.DOWN

    def _mark_down(
        self, updates: _NodeUpdates, silent: Mapping[str, float], now: float, finding_s: float = 0.0
    ) -> float | None:
        """Mark the nodes in `silent` whose timeout has expired as down. Return the time of the next check."""
        workers = len(self._last_contact) + len(self._never_seen) + len(self._stranded)
        due, next_at = _due(
            silent, lambda since: self._timeout.down_at(since, workers, finding_s=finding_s), now
        )
        for node_id in due:  # a session's last message may arrive after its node went down or was removed
            self._track(node_id, updates.transaction.peek(types.Node, node_id), now)
        due = [each for each in due if each in silent]
        reasons = {
            types.DEPARTURE_RESTART: f"not back {self._timeout.restart_limit_s:g} s after a restart",
            types.DEPARTURE_SHUTDOWN: "its host shut down",
        }
        overdue = [each for each in due if each not in self._processing]
        for each in overdue:
            if not (
                self._is_excused(each, silent[each], now) or self._is_restarting(each, silent[each], now)
            ):
                departure = self._departures.get(each, types.DEPARTURE_NONE)
                since = datetime.now(UTC) - timedelta(seconds=now - silent[each])
                why = reasons.get(departure, f"no heartbeat since {since:%Y-%m-%d %H:%M:%S} UTC")
                updates.all([each], types.NODE_STATE_DOWN, why, host_runs=now < self.hosts.runs_until(each))
        return now + _PROCESSING_RECHECK_S if due else next_at

    def _mark_excused(self, updates: _NodeUpdates, now: float) -> None:
        """Mark the nodes that have missed their heartbeats during an outage, and name their stand-in."""
        if not any(each is not None and now < each.until for each in (self._outage, self._isolation)):
            return
        is_ambiguous = self._isolation is not None and self._isolation.is_ambiguous
        stand_in = min(
            (each for each in self._local if is_ambiguous and self._is_heard(each, now)), default=""
        )
        for silent in self._last_contact, self._never_seen:
            due, _ = _due(silent, lambda since: self._timeout.down_at(since, 0), now)
            due = [each for each in due if not self._is_restarting(each, silent[each], now)]
            unmarked = (e for e in due if e not in self._processing and self._excused.get(e) != stand_in)
            updates.all(
                [each for each in unmarked if self._is_excused(each, silent[each], now)],
                types.NODE_STATE_UNKNOWN,
                "no heartbeat since the leader lost all workers of other hosts",
                absence=types.ABSENCE_EXCUSED,
                stand_in=stand_in,
            )

    def _mark_unknown(self, updates: _NodeUpdates, cluster: types.Cluster | None, now: float) -> float | None:
        due, next_at = _due(self._never_seen, self._timeout.unknown_at, now)
        stranded = cluster is not None and cluster.stranded
        known = () if stranded else self._unknown
        why = STRANDED_MESSAGE if stranded else "no contact since the leader changed"
        unknown = [each for each in due if each not in self._processing and each not in known]
        updates.all(unknown, types.NODE_STATE_UNKNOWN, why, stranded=stranded)
        return next_at


def _end_stranding(transaction: Transaction, cluster: types.Cluster) -> None:
    """Clear Cluster.stranded, the flag that workers may know no current manager address.

    Call this once each worker has reconnected or is marked as stranded itself.
    """
    changed = transaction.edit(cluster)
    changed.stranded = False
    transaction.put(changed)


class _NodeUpdates:
    """A size-limited batch of node state changes. The rest is left to the next pass of the liveness loop."""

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
        absence: types.Absence.ValueType = types.ABSENCE_UNSPECIFIED,
        stand_in: str = "",
        host_runs: bool = False,
    ) -> None:
        for node_id in node_ids:
            if self._batch.full:
                return
            node = self.transaction.get(types.Node, node_id)
            if node is None or not _is_awaited(node):
                continue
            stored = node.state, node.stranded, absence_of(node), node.stand_in_node_id
            if stored != (state, stranded, absence, stand_in):
                changed = self.transaction.edit(node)
                changed.state, changed.stranded, changed.stand_in_node_id = state, stranded, stand_in
                changed.host_runs = host_runs
                set_node_message(changed, message, absence)
                self.transaction.put(changed)
                self._batch.add(changed)

    def clear_host_runs(self, node_id: str) -> None:
        if not self._batch.full and (node := self.transaction.get(types.Node, node_id)) is not None:
            changed = self.transaction.edit(node)
            changed.host_runs = False
            self.transaction.put(changed)
            self._batch.add(changed)


def _due(
    silent: Mapping[str, float], at: Callable[[float], float], now: float
) -> tuple[list[str], float | None]:
    """Return the ids of the nodes whose deadline has passed, and the next deadline. `silent` is
    oldest first."""
    due: list[str] = []
    for node_id, since in silent.items():
        if now < (then := at(since)):
            return due, then
        due.append(node_id)
    return due, None


def _is_awaited(node: types.Node) -> bool:
    """Report whether heartbeats are expected from the node: a confirmed worker that is not down."""
    return node.role == types.ROLE_WORKER and node.state != types.NODE_STATE_DOWN and not node.unconfirmed


def unknown_changes() -> None:
    """Return None, which tells the liveness loop that no change feed exists and it must read all nodes."""


class HeartbeatTimeout:
    """The heartbeat timeout: three periods, extended when the delay may not be the worker's fault.

    A shorter heartbeat period does not apply retroactively. And during a reconnect storm, after a leader
    change or a network outage, a silent worker may be queued at the leader's listener, so its timeout lasts
    until the storm has passed. Each worker reconnects once, so a storm ends.
    """

    def __init__(self) -> None:
        self.period_s = 0.0
        self._lenient_until = 0.0
        self._reconnects: deque[float] = deque(maxlen=STORM_RECONNECTS)
        """The times of the last few reconnects."""

    @property
    def limit_s(self) -> float:
        return HEARTBEATS_MISSED_DOWN * self.period_s

    @property
    def restart_limit_s(self) -> float:
        return self.limit_s + min(_RESTART_BEATS * self.period_s, _RESTART_LIMIT_S)

    def adopt(self, period_s: float, now: float) -> None:
        """Apply a new heartbeat period.

        A worker learns of a shorter period within one old period, and the new timeout counts from then.
        """
        if period_s < self.period_s:
            all_know_at = now + self.period_s
            self._lenient_until = max(self._lenient_until, all_know_at + HEARTBEATS_MISSED_DOWN * period_s)
        self.period_s = period_s

    def is_shortening(self, now: float) -> bool:
        """Report whether workers may still be silent because they keep to a longer, earlier period."""
        return now < self._lenient_until

    def record_contact(self, last: float | None, now: float) -> None:
        """Count a worker's message as a reconnect if its previous one, at `last`, is old or unknown."""
        if last is None or now - last > _STORM_BEATS * self.period_s:
            self._reconnects.append(now)

    def unknown_at(self, since: float) -> float:
        """Return when a worker is marked unknown if a new leader has not heard from it since `since`."""
        return max(since + self.period_s, self._storm_ends_at())

    def down_at(self, since: float, workers: int, *, finding_s: float = 0.0) -> float:
        """Return when a worker that has been silent since `since` is marked down.

        `workers` is the swarm's size, and `finding_s` the time that the worker may need to find this leader.
        """
        due = since + self.limit_s
        return max(
            due + finding_s,
            self._lenient_until,
            min(self._storm_ends_at(), due + STORM_S_PER_WORKER * workers),
        )

    def _storm_ends_at(self) -> float:
        return (
            self._reconnects[0] + _STORM_BEATS * self.period_s
            if len(self._reconnects) == STORM_RECONNECTS
            else 0.0
        )
