"""A workaround that preserves the server's status on client-streaming `grpc.aio` calls.

A write fails if the server has just ended the call. gRPC then replaces the server's status with INTERNAL
(grpc issue 36066), so a rejection loses its reason and a successful call appears to have failed.
"""

import asyncio
from typing import Any, Final, TypeVar

CallT = TypeVar("CallT")
STATUS_TIMEOUT_S: Final = 2.0
"""A failed writer's timeout for the server's status, which arrives only after all responses are read."""


def preserve_status(call: CallT) -> CallT:
    """Patch a new streaming call so that a failed write does not hide the server's status, and return it.

    A call whose internals differ from those of grpcio 1.85 is left unchanged.
    """
    if hasattr(inner := getattr(call, "_cython_call", None), "set_internal_error"):
        vars(call)["_cython_call"] = _StatusKeeper(inner)
    return call


class _StatusKeeper:
    """A proxy for gRPC's internal call object that delays `set_internal_error` until the status arrives."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def set_internal_error(self, error: str) -> None:
        if not self._inner.done():
            timer = asyncio.get_running_loop().call_later(
                STATUS_TIMEOUT_S, self._inner.set_internal_error, error
            )
            self._inner.add_done_callback(timer.cancel)
