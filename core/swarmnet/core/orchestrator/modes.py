"""Service modes: their docker names, and the properties of the job modes."""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

MODES: Final = {
    types.ServiceMode.Name(mode).removeprefix("SERVICE_MODE_").lower().replace("_", "-"): mode
    for mode in types.ServiceMode.values()
}
"""The modes by their names, e.g. replicated-job."""
REPLICATED: Final = (types.SERVICE_MODE_REPLICATED, types.SERVICE_MODE_REPLICATED_JOB)
"""The modes whose tasks have numbered slots. The other modes have one task per node."""
_JOBS: Final = (types.SERVICE_MODE_REPLICATED_JOB, types.SERVICE_MODE_GLOBAL_JOB)


def mode_name(spec: types.ServiceSpec) -> str:
    return next(name for name, mode in MODES.items() if mode == spec.mode)


def is_job(spec: types.ServiceSpec) -> bool:
    """Report whether the service is a job, whose tasks run to completion."""
    return spec.mode in _JOBS


def is_single(spec: types.ServiceSpec) -> bool:
    return spec.mode == types.SERVICE_MODE_REPLICATED and spec.replicas == 1


def is_scaled_to_zero(spec: types.ServiceSpec) -> bool:
    return spec.mode == types.SERVICE_MODE_REPLICATED and not spec.replicas


def endless_job_error() -> InvalidArgument:
    return InvalidArgument(
        "a job cannot have the restart condition any: it would never be over", hint="Use on-failure or none."
    )


def max_concurrent(spec: types.ServiceSpec) -> int:
    """Return how many tasks of a replicated job may run concurrently, or 0 for other modes."""
    if spec.mode != types.SERVICE_MODE_REPLICATED_JOB:
        return 0
    return min(spec.max_concurrent or spec.replicas, spec.replicas)
