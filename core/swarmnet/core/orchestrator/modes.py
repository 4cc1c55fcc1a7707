"""Modes of services: their names as docker has them, and what jobs are."""

from __future__ import annotations

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

MODES: Final = {
    types.ServiceMode.Name(mode).removeprefix("SERVICE_MODE_").lower().replace("_", "-"): mode
    for mode in types.ServiceMode.values()
}
"""The modes by their names, e.g. replicated-job."""
REPLICATED: Final = (types.SERVICE_MODE_REPLICATED, types.SERVICE_MODE_REPLICATED_JOB)
"""The modes whose tasks have slots. Tasks of other modes have nodes."""
_JOBS: Final = (types.SERVICE_MODE_REPLICATED_JOB, types.SERVICE_MODE_GLOBAL_JOB)


def mode_word(spec: types.ServiceSpec) -> str:
    return next(name for name, mode in MODES.items() if mode == spec.mode)


def is_job(spec: types.ServiceSpec) -> bool:
    """Whether the service's tasks are to complete, instead of running for ever."""
    return spec.mode in _JOBS


def job_for_ever() -> InvalidArgument:
    return InvalidArgument(
        "a job's tasks cannot be restarted on any end: it would never be over", hint="Use on-failure or none."
    )


def seats(spec: types.ServiceSpec) -> int:
    """How many tasks a replicated job has at a time; 0 for other services."""
    if spec.mode != types.SERVICE_MODE_REPLICATED_JOB:
        return 0
    return min(spec.max_concurrent or spec.replicas, spec.replicas)
