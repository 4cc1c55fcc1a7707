"""The key rotation state machine: make before break, with each step gated on acknowledgements.

    STABLE   n current
      |  on schedule, on request, at an SA's soft limit, or when a holder has already retired n
    PREPARE  n current, n+1 next          until every holder has n+1 installed
      |
    SWITCH   n previous, n+1 current      until every holder sends with n+1
      |
    RETIRE   n previous, n+1 current      for the grace period, so that packets in flight arrive; shorter
      |                                   if another rotation is queued, as a removed node knows n+1
      |
    STABLE   n+1 current

A holder is a node that is entitled to the scope's keys. The state is a KeyScope. The acks are the holders'
latest reports, which are sent again when lost, so a new leader continues where the old one stopped.

Phases only move forward, and a rotation has one deadline, counted from its start. A step that is still
waiting near the deadline gets one final wait of fixed length. When that ends, the step is taken whatever the
holders report. Those that never acknowledged during it are late, and the remaining steps do not wait for
them. No step waits for a holder on which the network is absent. Both kinds are listed in the new epoch as
skipped until they catch up. Only their tasks on that network move, so a fault in one scope harms no other.
A late holder that has not caught up has no traffic to lose, so the next rotation skips it without a wait.

A holder that is down gets no new epoch, so a rotation without it cuts off the tasks that it keeps. The
rotation after the retirement of a down node's endpoints is therefore deferred until no holder is silent, or
until another rotation replaces it. Only a routine rotation waits for a down holder, like for any late one.
standing.py decides which holders count for both.

The state has wall-clock times, and clocks can be stepped, so a leader uses a monotonic clock (moment.py).

Invariants: there are at most three epochs, in ascending order, and exactly one is current. An epoch becomes
current only when every holder that stayed up and was not skipped can receive it, and is removed only when
every such holder sends with a newer one. tests/sim/rotation.pml is a model of this module.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import (
    EPOCH_BITS,
    EPOCHS_PER_MILLISECOND,
    EPOCHS_SKIPPED,
    HEARTBEAT_PERIOD_S,
    KEY_ROTATION_PERIOD_S,
    MAX_LIVE_EPOCHS,
    RETIRE_GRACE_S,
    ROTATION_DEADLINE_S,
    SHORT_RETIRE_GRACE_S,
)
from swarmnet.core.moment import steady
from swarmnet.core.network.keys import rotation_budget
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.store.key_reasons import KeyReason
from swarmnet.core.text.timestamps import seconds, stamp

STABLE: Final = types.ROTATION_PHASE_STABLE
PREPARE: Final = types.ROTATION_PHASE_PREPARE
SWITCH: Final = types.ROTATION_PHASE_SWITCH
RETIRE: Final = types.ROTATION_PHASE_RETIRE


@dataclass(frozen=True, slots=True)
class Ack:
    """A node's report of the epochs that its kernel and gossip have installed for a scope."""

    installed: frozenset[int] = frozenset()
    sending: int = 0
    exhausted: bool = False
    error: str = ""
    retired: int = 0
    """The holder refuses every epoch up to this one."""
    absent: bool = False
    """The holder cannot set up the network, so it has no traffic to lose. An error with nothing `installed`
    does not imply that: the SAs of only one peer may be missing.
    """
    step: int = 0
    """This and the following fields are for changes of the network (steps.py), and as in ScopeReport."""
    heard: frozenset[int] = frozenset()
    obstacle: str = ""


FINAL_WAIT_S: Final = 60.0
"""The length of a step's final wait, unless the deadline is shorter."""
_MAX_CLOCK_ERROR_S: Final = 10 * 365 * 86400
"""Bounds the epoch number that a holder's report can lead to, so that none can use up the numbers."""
MAX_ERROR_CHARS: Final = 300
_MAX_CAUSES: Final = 10
_MAX_SKIPPED: Final = 1000
"""The most distinct errors of a step, and nodes of an epoch, to list: the scope must fit into a command."""
_CALM_HEARTBEATS: Final = 2
"""Workers that fall silent together are marked down up to one heartbeat period apart."""
_NO_ACK: Final = Ack()
"""The ack assumed for a holder that has not reported."""


@dataclass(frozen=True, slots=True)
class Terms:
    """The timing of key rotations: period, deadline for acknowledgements, and the old key's grace period."""

    period_s: float
    deadline_s: float
    grace_s: float = RETIRE_GRACE_S
    calm_s: float = 0.0
    """The time without a silent holder before a deferred rotation starts. Nodes that fall silent together are
    noticed one after another.
    """


def terms_of(cluster: types.Cluster | None) -> Terms:
    """Return the swarm's timing of key rotations, with defaults for what it does not set."""
    cluster = cluster or types.Cluster()
    period_s = seconds(cluster.key_rotation_period) or KEY_ROTATION_PERIOD_S
    deadline_s = seconds(cluster.rotation_deadline) or ROTATION_DEADLINE_S
    calm_s = _CALM_HEARTBEATS * (seconds(cluster.heartbeat_period) or HEARTBEAT_PERIOD_S)
    return Terms(period_s, deadline_s, seconds(cluster.retire_grace) or RETIRE_GRACE_S, calm_s)


class FinalWait(NamedTuple):
    """The last wait of a key rotation step, before it is taken without the nodes that are late.

    `silent` has the nodes that have not acknowledged since the wait began.
    """

    ends_at: float
    silent: frozenset[str]


@dataclass(frozen=True, slots=True)
class Timers:
    """The leader's in-memory timers for a key rotation's phase, on the monotonic clock. None is unknown."""

    rotation_began: float | None = None
    phase_began: float | None = None
    final_wait: FinalWait | None = None
    lagging: bool = False
    """In RETIRE: a holder reports that it still sends with the old epoch."""
    drained_at: float | None = None
    """In RETIRE: when the last packets of a holder that lagged will have arrived."""
    calm_since: float | None = None
    """In STABLE with a deferred rotation: since when no holder has been silent."""


@dataclass(frozen=True, slots=True)
class Step:
    """The next action of a key rotation: store a new `scope`, or else wait."""

    wake_at: float
    scope: types.KeyScope | None = None
    create: int = 0
    """The number of the epoch in `scope` that needs a new secret, or 0."""
    late: frozenset[str] = frozenset()
    """The holders that missed the deadline of this step."""
    timers: Timers = field(default=Timers(), compare=False)
    """The timers to pass to the next `advance` in the same phase."""
    decisive: str | None = None
    """The only holder whose ack can allow a step before `wake_at`; empty if no ack can, None if any can. A
    report that requests a rotation always counts.
    """
    cause: str = ""
    """The holder whose report starts this rotation, if any."""


class ScopeTimers:
    """The rotation timers of each scope, kept between calls of `advance`."""

    def __init__(self) -> None:
        self._timers: dict[str, tuple[tuple[int, int, int], Timers]] = {}

    def of(self, scope: types.KeyScope) -> Timers:
        known, timers = self._timers.get(scope.meta.id, ((0, 0, 0), Timers()))
        if known == (phase := _phase_id(scope)):
            return timers
        return Timers(timers.rotation_began if known[0] == phase[0] else None)

    def note(self, scope: types.KeyScope, timers: Timers) -> None:
        """Store the timers of a scope's key rotation.

        Pass committed scopes only: a failed commit must not restart the wait for acknowledgements.
        """
        self._timers[scope.meta.id] = _phase_id(scope), timers

    def keep_only(self, scope_ids: Collection[str]) -> None:
        """Drop the key rotation timers of all scopes except `scope_ids`."""
        for gone in self._timers.keys() - set(scope_ids):
            del self._timers[gone]

    def forget(self, scope_id: str) -> None:
        self._timers.pop(scope_id, None)


def _phase_id(scope: types.KeyScope) -> tuple[int, int, int]:
    return _newest(scope), scope.phase, scope.phase_started_at.ToMicroseconds()


def first_epoch(scope_id: str, now: float, period_s: float) -> types.KeyScope:
    """Return a new scope with epoch 1 as current and its first rotation due in one period."""
    return types.KeyScope(
        meta=types.Meta(id=scope_id),
        epochs=[types.Epoch(number=1, role=types.EPOCH_ROLE_CURRENT, created_at=stamp(now))],
        due_at=stamp(now + period_s),
        phase_started_at=stamp(now),
    )


def fresh_epoch(scope: types.KeyScope, now: float, period_s: float) -> types.KeyScope:
    """Return the scope with a single new epoch in place of all others, for use after a restore or recovery.

    Nodes may have sent with later epochs than the restored state knows. So the new number is above any that
    can have been created since, even by another swarm restored from the same state.
    """
    fresh = first_epoch(scope.meta.id, now, period_s)
    fresh.meta.CopyFrom(scope.meta)
    fresh.epochs[0].number = max(_newest(scope) + EPOCHS_SKIPPED, _epoch_by_clock(now))
    return fresh


def _epoch_by_clock(now: float) -> int:
    return int(now * 1000) * EPOCHS_PER_MILLISECOND


def number_of(scope: types.KeyScope, role: types.EpochRole.ValueType) -> int:
    """Return the number of the scope's epoch with this role, or 0 if there is none."""
    return next((epoch.number for epoch in scope.epochs if epoch.role == role), 0)


def progress(scope: types.KeyScope) -> tuple[int, int]:
    """Return (newest key epoch, phase rank), which orders the steps of a scope's key rotations."""
    # Earlier releases could store SWITCH after RETIRE.
    return _newest(scope), {PREPARE: 0, SWITCH: 1, RETIRE: 1}.get(scope.phase, 2)


def _newest(scope: types.KeyScope) -> int:
    return max((epoch.number for epoch in scope.epochs), default=0)


def kept_secrets(
    scope: types.KeyScope, secrets: Mapping[int, bytes], create: int, fresh: bytes
) -> dict[int, bytes]:
    """Return the secrets of the scope's live key epochs by number, adding `fresh` for new epoch `create`.

    `create` is 0 if no epoch is new.
    """
    known = {**secrets, create: fresh}
    return {epoch.number: known[epoch.number] for epoch in scope.epochs if epoch.number in known}


def waiting_for(scope: types.KeyScope, up: Iterable[str], acks: Mapping[str, Ack]) -> frozenset[str]:
    """Return the nodes in `up` that have not acknowledged the key rotation step in progress.

    Omit those that were late for an earlier step or are still cut off by the previous rotation, that lack the
    network, or that have already retired all of the scope's epochs and so cannot acknowledge any.
    """
    waiting = _unacknowledged(scope, up, acks)
    return waiting - _still_late(scope, waiting, acks)


def _still_late(scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack]) -> frozenset[str]:
    """Return the nodes in `up` that were late for the previous rotation, and lack its key and the next."""
    if scope.phase != PREPARE:
        return frozenset()
    old = scope.epochs[0]
    late = up.intersection(node for each in old.skipped if each.late for node in each.nodes)
    return _unacknowledged(scope, (n for n in late if acks.get(n, _NO_ACK).sending != old.number), acks)


def _unacknowledged(scope: types.KeyScope, up: Iterable[str], acks: Mapping[str, Ack]) -> frozenset[str]:
    if scope.phase == STABLE:
        return frozenset()
    newest = _newest(scope)
    if scope.phase == PREPARE:
        waiting = (n for n in up if newest not in acks.get(n, _NO_ACK).installed)
    else:
        waiting = (n for n in up if acks.get(n, _NO_ACK).sending != newest)
    able = (n for n in waiting if (ack := acks.get(n, _NO_ACK)).retired < newest and not ack.absent)
    return frozenset(able).difference(*(each.nodes for each in scope.epochs[-1].skipped if each.late))


def skips_at(scope: types.KeyScope, deadline_s: float) -> float:
    """Return when the step in progress continues without late holders, unless the leader changes."""
    final_wait_ends = seconds(scope.phase_started_at) + min(FINAL_WAIT_S, deadline_s)
    return max(seconds(scope.epochs[-1].created_at) + deadline_s, final_wait_ends)


def is_routine(scope: types.KeyScope) -> bool:
    """Report whether a rotation is in progress, and no request or revocation waits for its end."""
    may_wait = scope.reason in (KeyReason.SCHEDULED, KeyReason.NODE_DOWN)
    return scope.phase != STABLE and may_wait and not scope.again_reason


def advance(
    scope: types.KeyScope,
    up: frozenset[str],
    acks: Mapping[str, Ack],
    now: float,
    terms: Terms,
    *,
    timers: Timers | None = None,
    has_silent: bool = False,
) -> Step:
    """Take at most one step of the scope's rotation. `up` has the holders that it waits for.

    `timers` come from this leader's previous Step in the same phase (ScopeTimers). `has_silent` says that the
    leader does not hear some holder, whether or not it is down yet.
    """
    timers = timers or Timers()
    if scope.phase == STABLE:
        stable = _advance_stable(scope, up, acks, now, terms)
        if stable.scope is not None or has_silent or not scope.deferred_for:
            return stable
        calm_since = _began(timers.calm_since, now, now)
        left_s = max(calm_since + terms.calm_s - steady(now), rotation_budget.available_at(scope, now) - now)
        if left_s > 0:
            return replace(
                stable, wake_at=min(stable.wake_at, now + left_s), timers=Timers(calm_since=calm_since)
            )
        requested = _in_phase(scope, STABLE, now)
        rotation_budget.request(requested, KeyReason.NODE_DOWN, now)
        return _start(requested, up, acks, now, terms)
    rotation_began = _began(timers.rotation_began, seconds(scope.epochs[-1].created_at), now)
    phase_began = _began(timers.phase_began, seconds(scope.phase_started_at), now)
    timers = replace(timers, rotation_began=rotation_began, phase_began=phase_began)
    waiting = waiting_for(scope, up, acks)
    if scope.phase == RETIRE:
        timers = _note_lag(timers, now, lagging=not waiting.isdisjoint(acks))
        # The grace period may end early when the clock is stepped forward, but never late.
        lasted_s = max(steady(now) - phase_began, now - seconds(scope.phase_started_at))
        if up and (left_s := _grace_s(scope, up, acks, now, terms) - lasted_s) > 0:
            return Step(now + left_s, timers=timers)
    behind, deadline_at = _still_late(scope, up, acks), rotation_began + terms.deadline_s
    step = _wait(waiting | behind, timers, now, deadline_at, min(FINAL_WAIT_S, terms.deadline_s))
    if behind and not waiting:
        step = Step(now, late=behind)
    if step is not None and not step.late:
        each_counts = step.timers.final_wait is not None or scope.phase == RETIRE
        return step if each_counts else replace(step, decisive=max(waiting))
    changed, late = _next_phase(scope, now), frozenset[str]() if step is None else step.late
    epoch = changed.epochs[-1]
    absent = {node for node in up if acks.get(node, _NO_ACK).absent} - skipped([epoch]).keys()
    _record(epoch, absent, acks, "cannot set up the network", late=False)
    _record(epoch, late, acks, f"no acknowledgement within {terms.deadline_s:g} s", late=True)
    return Step(now, changed, late=late)


def _record(
    epoch: types.Epoch, nodes: Iterable[str], acks: Mapping[str, Ack], what: str, *, late: bool
) -> None:
    """List `nodes` in `epoch` as skipped, grouped by the error that they reported."""
    by_cause: dict[str, list[str]] = {}
    for node in sorted(nodes)[: _MAX_SKIPPED - sum(len(each.nodes) for each in epoch.skipped)]:
        cause = (
            " ".join(acks.get(node, _NO_ACK).error[:MAX_ERROR_CHARS].split()) or "the node reported no error"
        )
        if cause not in by_cause and len(by_cause) >= _MAX_CAUSES:
            cause = "see `swarmnet info` on the node"
        by_cause.setdefault(cause, []).append(node)
    for cause, group in by_cause.items():
        epoch.skipped.add(nodes=group, reason=f"{what}: {cause}", late=late)


def _advance_stable(
    scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], now: float, terms: Terms
) -> Step:
    """Unlist the skipped nodes that have caught up or left, or else start a rotation if one is due."""
    listed, current = skipped(scope.epochs).keys(), _newest(scope)
    behind = {node for node in listed if node in up and acks.get(node, _NO_ACK).sending != current}
    if behind == listed:
        step = _start(scope, up, acks, now, terms)
        return replace(step, decisive=None) if behind else step
    changed = _in_phase(scope, STABLE, now)
    del changed.epochs[-1].skipped[:]
    for each in scope.epochs[-1].skipped:
        if nodes := sorted(behind.intersection(each.nodes)):
            changed.epochs[-1].skipped.add(nodes=nodes, reason=each.reason, late=each.late)
    return Step(now, changed)


def _began(known: float | None, by_state: float, now: float) -> float:
    """Return when a key rotation or its phase began, on the monotonic clock.

    Use `known` if this leader timed it, and otherwise convert `by_state`, the stored wall-clock time.
    """
    return steady(now) - max(0.0, now - by_state) if known is None else min(known, steady(now))


def _note_lag(timers: Timers, now: float, *, lagging: bool) -> Timers:
    caught_up = timers.lagging and not lagging
    drained_at = steady(now) + SHORT_RETIRE_GRACE_S if caught_up else timers.drained_at
    return replace(timers, lagging=lagging, drained_at=drained_at)


def _wait(
    waiting: frozenset[str], timers: Timers, now: float, deadline_at: float, final_wait_s: float
) -> Step | None:
    """Return a Step that waits for acknowledgements, or names the nodes that are late; None to proceed."""
    clock, final_wait = steady(now), timers.final_wait
    if final_wait is None and waiting and clock >= deadline_at - final_wait_s:
        final_wait = FinalWait(clock + final_wait_s, waiting)
    elif final_wait is not None:
        final_wait = FinalWait(final_wait.ends_at, final_wait.silent & waiting)
    timers = replace(timers, final_wait=final_wait)
    if final_wait is not None and clock >= final_wait.ends_at:
        return Step(now, late=final_wait.silent) if final_wait.silent else None
    if waiting:
        until = deadline_at - final_wait_s if final_wait is None else final_wait.ends_at
    elif timers.drained_at is not None and clock < timers.drained_at:
        until = timers.drained_at if final_wait is None else min(timers.drained_at, final_wait.ends_at)
    else:
        return None
    return Step(now + (until - clock), timers=timers)


def _start(
    scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], now: float, terms: Terms
) -> Step:
    current, cause = _newest(scope), ""
    if scope.again:
        reason = scope.reason or scope.again_reason or KeyReason.REQUESTED
    elif now >= seconds(scope.due_at):
        reason = scope.again_reason or KeyReason.SCHEDULED
    elif not (cause := min((n for n in up if _asks_to_rotate(acks.get(n, _NO_ACK), current)), default="")):
        return _wait_until_due(scope, now, terms)
    elif (available_at := rotation_budget.available_at(scope, now)) > now:
        return Step(min(available_at, seconds(scope.due_at)), decisive="")
    else:
        reason = KeyReason.STATE_ROLLED_BACK if acks[cause].retired >= current else KeyReason.EXHAUSTED
    retired = max((acks[node].retired for node in up & acks.keys()), default=0)
    next_epoch = current + 1 if retired < current else _epoch_past(retired, current, now)
    changed = _in_phase(scope, PREPARE, now)
    changed.epochs.add(number=next_epoch, role=types.EPOCH_ROLE_NEXT, created_at=stamp(now))
    changed.due_at.CopyFrom(stamp(now + terms.period_s))
    changed.reason, changed.again, changed.again_reason = reason, False, ""
    changed.ClearField("deferred_for")
    if cause or (scope.again_reason and not scope.again):  # the latter: a request that the limit delayed
        rotation_budget.spend(changed, now)
    return Step(now, changed, create=next_epoch, cause=cause)


def _asks_to_rotate(ack: Ack, current: int) -> bool:
    # An ack that lists another epoch may refer to the exhaustion of the one just removed.
    return ack.retired >= current or (ack.exhausted and ack.installed == {current})


def _epoch_past(retired: int, current: int, now: float) -> int:
    """Return a key epoch number above all that nodes can have seen before the state was rolled back.

    Its low bits, which are in the SPI, differ from those of `current` and of the epochs after `retired`,
    which nodes use until the switch. So do those of the fallback SAs, which invert the top bit.
    """
    modulus = 1 << EPOCH_BITS
    plausible = min(retired, _epoch_by_clock(now + _MAX_CLOCK_ERROR_S))
    above = (max(current, plausible, _epoch_by_clock(now)) // modulus + 2) * modulus
    number = above + (retired + MAX_LIVE_EPOCHS + 1) % modulus
    return number + 1 if (number - current) % (modulus // 2) == 0 else number


def _wait_until_due(scope: types.KeyScope, now: float, terms: Terms) -> Step:
    """Return a Step that waits for the next key rotation, or reschedules it if the period was shortened."""
    latest = stamp(now + terms.period_s)
    # in microseconds, as stored: a float has more digits
    if scope.due_at.ToMicroseconds() <= latest.ToMicroseconds():
        return Step(seconds(scope.due_at), decisive="")
    changed = _in_phase(scope, STABLE, now)
    changed.due_at.CopyFrom(latest)
    return Step(now, changed)


def _next_phase(scope: types.KeyScope, now: float) -> types.KeyScope:
    if scope.phase == PREPARE:
        return _switch(scope, now)
    return _in_phase(scope, RETIRE, now) if scope.phase == SWITCH else _retire(scope, now)


def _switch(scope: types.KeyScope, now: float) -> types.KeyScope:
    changed = _in_phase(scope, SWITCH, now)
    moved = {
        types.EPOCH_ROLE_NEXT: types.EPOCH_ROLE_CURRENT,
        types.EPOCH_ROLE_CURRENT: types.EPOCH_ROLE_PREVIOUS,
    }
    for epoch in changed.epochs:
        epoch.role = moved.get(epoch.role, epoch.role)
    return changed


def _grace_s(
    scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], now: float, terms: Terms
) -> float:
    newest = _newest(scope)
    asked = any(acks[node].exhausted or acks[node].retired >= newest for node in up & acks.keys())
    shortened = scope.again or (asked and rotation_budget.available_at(scope, now) <= now)
    return min(terms.grace_s, SHORT_RETIRE_GRACE_S) if shortened else terms.grace_s


def _retire(scope: types.KeyScope, now: float) -> types.KeyScope:
    changed = _in_phase(scope, STABLE, now)
    kept = [epoch for epoch in scope.epochs if epoch.role != types.EPOCH_ROLE_PREVIOUS]
    del changed.epochs[:]
    changed.epochs.extend(kept)
    changed.reason = ""
    return changed


def _in_phase(scope: types.KeyScope, phase: types.RotationPhase.ValueType, now: float) -> types.KeyScope:
    changed = types.KeyScope()
    changed.CopyFrom(scope)
    changed.phase = phase
    changed.phase_started_at.CopyFrom(stamp(now))
    return changed
