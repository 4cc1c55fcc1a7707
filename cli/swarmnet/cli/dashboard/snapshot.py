"""All that the dashboard knows of the swarm at one moment: the API's objects and answers as they came."""

from __future__ import annotations

from collections.abc import Callable, Sequence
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
    """The parts of a snapshot are replaced, never changed. `encryption` and `health` are None until nodes
    were asked."""

    swarm: Swarm = field(default_factory=lambda: Swarm(control.RaftStatus()))
    tasks: Sequence[types.Task] = ()
    encryption: control.GetEncryptionResponse | None = None
    health: control.GetHealthResponse | None = None
    health_before: control.GetHealthResponse | None = None
    errors: Sequence[SwarmnetError] = ()
    """Why parts of the snapshot are not up to date."""


def memoized(function: Callable[..., R]) -> Callable[..., R]:
    """A pure function of a snapshot's parts that gives its last result again for the very same ones."""
    last: list[tuple[tuple[object, ...], R]] = []

    @wraps(function)
    def known(*parts: object) -> R:
        if not last or any(a is not b for a, b in zip(last[0][0], parts, strict=True)):
            last[:] = [(parts, function(*parts))]
        return last[0][1]

    return known
