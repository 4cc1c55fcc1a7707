"""Rate limit for the rotations that workers cause.

Each scope has one token bucket, shared by all workers and stored as the time at which it is full again. It is
part of the replicated state, so neither a new leader nor a new session refills it. A request that finds the
bucket empty is delayed, never dropped. Operators, removals and the schedule do not use the bucket.
"""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import WORKER_ROTATION_BURST, WORKER_ROTATION_INTERVAL_S
from swarmnet.core.store.key_reasons import KeyReason
from swarmnet.core.text.timestamps import seconds, stamp


def available_at(scope: types.KeyScope, now: float) -> float:
    """Return the earliest time, not before `now`, at which a worker may trigger the scope's key rotation."""
    return max(now, _full_at(scope, now) - (WORKER_ROTATION_BURST - 1) * WORKER_ROTATION_INTERVAL_S)


def spend(scope: types.KeyScope, now: float) -> None:
    """Charge one worker-triggered key rotation to the token bucket in `scope`, which is modified in place."""
    scope.budget_full_at.CopyFrom(stamp(_full_at(scope, now) + WORKER_ROTATION_INTERVAL_S))


def request(scope: types.KeyScope, reason: KeyReason, now: float) -> None:
    """Record in `scope` a key rotation that a worker triggered, delayed if the rate limit is exhausted.

    A delayed rotation counts against the limit when it starts.
    """
    if scope.again:
        return
    scope.again_reason = reason
    if (start_at := available_at(scope, now)) > now:
        scope.due_at.CopyFrom(stamp(min(start_at, seconds(scope.due_at))))
    else:
        spend(scope, now)
        scope.again, scope.reason = True, scope.reason or reason


def _full_at(scope: types.KeyScope, now: float) -> float:
    full_at = seconds(scope.budget_full_at)
    clock_was_set_back = full_at > now + (WORKER_ROTATION_BURST + 1) * WORKER_ROTATION_INTERVAL_S
    return now if clock_was_set_back else max(now, full_at)
