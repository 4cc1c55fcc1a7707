"""How a scope's key changes without a packet lost: make before break, each step gated on acknowledgement.

    STABLE   n current
      |  by time, on request, or when an SA wears out
    PREPARE  n current, n+1 next          until every holder has n+1 installed
      |
    SWITCH   n previous, n+1 current      until every holder sends with n+1
      |
    RETIRE   n previous, n+1 current      for the grace time, for packets still under way; less of it when
      |                                   another rotation waits: a node was removed, and knows n+1
      |
    STABLE   n+1 current

The state is a KeyScope; the acks are the holders' latest reports, which may be lost and told again. So a new
leader that knows the state and no acks yet goes on where the old one stopped. A holder that is silent until
the deadline of a step is to be fenced: one node cannot keep a leaked key in use. But a holder that had no
time to report is not: the leader may be new, or the holder's worker was just started again.

The state says by a wall clock when a step began; that may be set, and the next leader has another one. So a
leader measures how long the step lasts by a clock that nobody can set (moment.py): no step takes longer
because a clock was set back, and nobody is fenced because one was set forward.

Invariants: epochs ascend, at most three, exactly one current. An epoch becomes current only when every
holder that is up can receive it; it is dropped only when every such holder sends with a newer one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import EPOCHS_A_MILLISECOND, EPOCHS_SKIPPED, HURRIED_GRACE_S, RETIRE_GRACE_S
from swarmnet.core.moment import steady
from swarmnet.core.timestamps import seconds, stamp

STABLE: Final = types.ROTATION_PHASE_STABLE
PREPARE: Final = types.ROTATION_PHASE_PREPARE
SWITCH: Final = types.ROTATION_PHASE_SWITCH
RETIRE: Final = types.ROTATION_PHASE_RETIRE


@dataclass(frozen=True, slots=True)
class Ack:
    """What a holder's kernel and gossip really have of a scope."""

    installed: frozenset[int] = frozenset()
    sending: int = 0
    exhausted: bool = False
    error: str = ""


HEARING_S: Final = 60.0
"""A holder is fenced once the same leader has waited for it this long without a break, or for the time of the
deadline if that is shorter."""
_SILENT: Final = Ack()
"""What is known of a holder that has not reported."""


@dataclass(frozen=True, slots=True)
class Terms:
    """How often to rotate; how long a holder may keep a step waiting; how long an old epoch is received."""

    period_s: float
    deadline_s: float
    grace_s: float = RETIRE_GRACE_S


@dataclass(frozen=True, slots=True)
class Step:
    """What to do next. With no new `scope` and nobody to fence: wait until `wake_at`."""

    wake_at: float
    scope: types.KeyScope | None = None
    create: int = 0
    """This epoch of `scope` needs a new secret; 0 = none does."""
    fence: frozenset[str] = frozenset()
    awaited: Mapping[str, float] = field(default_factory=dict)
    """Shortly before the deadline: the holders that are waited for, and since when by the steady clock. The
    caller gives it to the next `advance`, together with `began`."""
    began: float | None = field(default=None, compare=False)
    """When the phase began, by the steady clock."""
    decisive: str | None = None
    """The holder without whose ack there is nothing to do before `wake_at`, unless another one is exhausted;
    empty: no ack leads on; None: any may."""


class LastSteps:
    """What the last look at each scope said. The next look in the same phase goes on from there."""

    def __init__(self) -> None:
        self._steps: dict[str, tuple[object, Step]] = {}

    def of(self, scope: types.KeyScope, now: float) -> Step:
        """An empty step for a phase that was not looked at yet."""
        phase, step = self._steps.get(scope.meta.id, (None, Step(now)))
        return step if phase == _phase_id(scope) else Step(now)

    def note(self, scope: types.KeyScope, step: Step) -> None:
        self._steps[scope.meta.id] = _phase_id(scope), step

    def keep_only(self, scope_ids: Collection[str]) -> None:
        """Forget the others."""
        for gone in self._steps.keys() - set(scope_ids):
            del self._steps[gone]

    def forget(self, scope_id: str) -> None:
        self._steps.pop(scope_id, None)


def _phase_id(scope: types.KeyScope) -> tuple[int, int]:
    """The phase, and when it began by the state."""
    return scope.phase, scope.phase_started_at.ToMicroseconds()


def first_epoch(scope_id: str, now: float, period_s: float) -> types.KeyScope:
    """A new scope: epoch 1 is current, the first rotation is due in a period."""
    return types.KeyScope(
        meta=types.Meta(id=scope_id),
        epochs=[types.Epoch(number=1, role=types.EPOCH_ROLE_CURRENT, created_at=stamp(now))],
        due_at=stamp(now + period_s),
        phase_started_at=stamp(now),
    )


def fresh_epoch(scope: types.KeyScope, now: float, period_s: float) -> types.KeyScope:
    """The scope with one new epoch in place of all others, for a state that may be older than its nodes are.

    Nodes may have sent with later epochs than it knows, so none that it knows may be used again: the new
    one's number is above any that can have been made since, also by another swarm of the same state.
    """
    fresh = first_epoch(scope.meta.id, now, period_s)
    fresh.meta.CopyFrom(scope.meta)
    known = max((epoch.number for epoch in scope.epochs), default=0)
    fresh.epochs[0].number = max(known + EPOCHS_SKIPPED, int(now * 1000) * EPOCHS_A_MILLISECOND)
    return fresh


def number_of(scope: types.KeyScope, role: types.EpochRole.ValueType) -> int:
    """The number of the scope's epoch in that role; 0 = there is none."""
    return next((epoch.number for epoch in scope.epochs if epoch.role == role), 0)


def progress(scope: types.KeyScope) -> tuple[int, int]:
    """How far the scope's rotations are: it never gets lower."""
    last = max((epoch.number for epoch in scope.epochs), default=0)
    return last, {PREPARE: 0, SWITCH: 1, RETIRE: 1}.get(scope.phase, 2)  # from RETIRE it may go back


def kept_secrets(
    scope: types.KeyScope, secrets: Mapping[int, bytes], create: int, fresh: bytes
) -> dict[int, bytes]:
    """The secrets of the epochs that are live, by number. `fresh` is the secret of epoch `create`, unless
    that is 0."""
    known = {**secrets, create: fresh}
    return {epoch.number: known[epoch.number] for epoch in scope.epochs if epoch.number in known}


def waiting_for(scope: types.KeyScope, up: Iterable[str], acks: Mapping[str, Ack]) -> frozenset[str]:
    """The holders in `up` that have not acknowledged the step in progress."""
    if scope.phase == STABLE:
        return frozenset()
    if scope.phase == PREPARE:
        coming = number_of(scope, types.EPOCH_ROLE_NEXT)
        return frozenset(n for n in up if coming not in acks.get(n, _SILENT).installed)
    current = number_of(scope, types.EPOCH_ROLE_CURRENT)
    return frozenset(n for n in up if acks.get(n, _SILENT).sending != current)


def advance(
    scope: types.KeyScope,
    up: frozenset[str],
    acks: Mapping[str, Ack],
    now: float,
    terms: Terms,
    *,
    awaited: Mapping[str, float] | None = None,
    began: float | None = None,
) -> Step:
    """At most one step of the scope's rotation. `up`: its holders that are not down.

    `awaited` and `began`: what this leader's last Step in the same phase said; None at first.
    """
    if scope.phase == STABLE:
        return _start(scope, up, acks, now, terms)
    waiting = waiting_for(scope, up, acks)
    phase = _Phase(scope, now, began)
    if scope.phase == RETIRE:
        if any(node in acks for node in waiting):
            return Step(now, _in_phase(scope, SWITCH, now))  # it was down, and still sends with the old one
        if up and (left_s := _grace_s(scope, up, acks, terms) - phase.longest_s) > 0:
            return Step(now + left_s, began=phase.began)
    if waiting:
        step = _wait(waiting, awaited or {}, phase, now, terms.deadline_s)
        each_counts = step.awaited or scope.phase == RETIRE
        return step if each_counts else replace(step, decisive=max(waiting))
    if scope.phase == PREPARE:
        return _switch(scope, now)
    return Step(now, _in_phase(scope, RETIRE, now)) if scope.phase == SWITCH else _retire(scope, now)


class _Phase:
    """How long the phase in progress has lasted."""

    def __init__(self, scope: types.KeyScope, now: float, began: float | None) -> None:
        by_state_s = max(0.0, now - seconds(scope.phase_started_at))
        self.began = steady(now) - by_state_s if began is None else min(began, steady(now))
        self.lasted_s = steady(now) - self.began
        self.longest_s = max(self.lasted_s, by_state_s)
        """The longer of the times by the two clocks, for a phase that may as well end too early as on
        time."""


def _wait(
    waiting: frozenset[str], awaited: Mapping[str, float], phase: _Phase, now: float, deadline_s: float
) -> Step:
    """Waits until the deadline. Then fences the holders that were waited for without a break for the time of
    a hearing."""
    hearing_s = min(HEARING_S, deadline_s)
    left_s = deadline_s - phase.lasted_s
    if left_s > hearing_s and not awaited:
        return Step(now + left_s - hearing_s, began=phase.began)
    since = {node: awaited.get(node, steady(now)) for node in waiting}
    lefts = {node: begun + hearing_s - steady(now) for node, begun in since.items()}
    late = frozenset(node for node, left in lefts.items() if left <= 0)
    next_s = min((left for left in lefts.values() if left > 0), default=hearing_s)
    return Step(now + next_s, fence=late, awaited=since, began=phase.began)


def _start(
    scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], now: float, terms: Terms
) -> Step:
    reason = _reason_to_rotate(scope, up, acks, now)
    if not reason:
        return _keep_due(scope, now, terms)
    coming = number_of(scope, types.EPOCH_ROLE_CURRENT) + 1
    changed = _in_phase(scope, PREPARE, now)
    changed.epochs.add(number=coming, role=types.EPOCH_ROLE_NEXT, created_at=stamp(now))
    changed.due_at.CopyFrom(stamp(now + terms.period_s))
    changed.reason, changed.again, changed.again_reason = reason, False, ""
    return Step(now, changed, create=coming)


def _reason_to_rotate(scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], now: float) -> str:
    if scope.again:
        return scope.reason or scope.again_reason or "requested"
    if now >= seconds(scope.due_at):
        return "scheduled"
    current = number_of(scope, types.EPOCH_ROLE_CURRENT)
    for node in sorted(up):
        ack = acks.get(node, _SILENT)
        # An ack with another epoch in it may complain of the one that has just been dropped.
        if ack.exhausted and ack.installed == {current}:
            return "soft limit reached"
    return ""


def _keep_due(scope: types.KeyScope, now: float, terms: Terms) -> Step:
    """Corrects when the next rotation is due: a period that was made shorter counts from now."""
    latest = stamp(now + terms.period_s)
    if scope.due_at.ToMicroseconds() <= latest.ToMicroseconds():  # as written down: a float has more digits
        return Step(seconds(scope.due_at), decisive="")
    changed = _in_phase(scope, STABLE, now)
    changed.due_at.CopyFrom(latest)
    return Step(now, changed)


def _switch(scope: types.KeyScope, now: float) -> Step:
    changed = _in_phase(scope, SWITCH, now)
    moved = {
        types.EPOCH_ROLE_NEXT: types.EPOCH_ROLE_CURRENT,
        types.EPOCH_ROLE_CURRENT: types.EPOCH_ROLE_PREVIOUS,
    }
    for epoch in changed.epochs:
        epoch.role = moved.get(epoch.role, epoch.role)
    return Step(now, changed)


def _grace_s(scope: types.KeyScope, up: frozenset[str], acks: Mapping[str, Ack], terms: Terms) -> float:
    hurried = scope.again or any(acks[node].exhausted for node in up & acks.keys())
    return min(terms.grace_s, HURRIED_GRACE_S) if hurried else terms.grace_s


def _retire(scope: types.KeyScope, now: float) -> Step:
    changed = _in_phase(scope, STABLE, now)
    kept = [epoch for epoch in scope.epochs if epoch.role != types.EPOCH_ROLE_PREVIOUS]
    del changed.epochs[:]
    changed.epochs.extend(kept)
    changed.reason = ""
    return Step(now, changed)


def _in_phase(scope: types.KeyScope, phase: types.RotationPhase.ValueType, now: float) -> types.KeyScope:
    changed = types.KeyScope()
    changed.CopyFrom(scope)
    changed.phase = phase
    changed.phase_started_at.CopyFrom(stamp(now))
    return changed
