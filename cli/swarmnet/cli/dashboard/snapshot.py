"""The dashboard's copy of the swarm's state, as the API returned it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import wraps
from typing import TypeVar

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor.swarm_health import Swarm
from swarmnet.core.errors import SwarmnetError

R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """An immutable copy of the swarm's state. `encryption` and `health` are None until first fetched."""

    swarm: Swarm = field(default_factory=lambda: Swarm(control.RaftStatus()))
    tasks: Sequence[types.Task] = ()
    encryption: control.GetEncryptionResponse | None = None
    health: control.GetHealthResponse | None = None
    health_before: control.GetHealthResponse | None = None
    flows: Mapping[str, control.ListFlowsResponse] = field(default_factory=dict)
    """The flows of each network with a policy, by network ID."""
    errors: Sequence[SwarmnetError] = ()
    """Errors that kept parts of the snapshot from being updated."""
    current_at: float = 0
    """Unix time at which the snapshot was last known to match the swarm, or 0 if it never did."""
    expires_at: float = 0
    """Unix time from which it counts as old."""


def memoized(function: Callable[..., R]) -> Callable[..., R]:
    """Cache a pure function's last result, and reuse it while the arguments are the identical objects."""
    last: list[tuple[tuple[object, ...], R]] = []

    @wraps(function)
    def cached(*parts: object) -> R:
        if not last or any(a is not b for a, b in zip(last[0][0], parts, strict=True)):
            last[:] = [(parts, function(*parts))]
        return last[0][1]

    return cached
