"""Calls of `grpc.aio` that send a stream, and keep the status with which their server ended them.

A write fails when the server has just ended the call. gRPC then puts INTERNAL in the place of the server's
status (its issue 36066): a refusal loses its reason, and a call that ended well looks broken.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, TypeVar

CallT = TypeVar("CallT")
STATUS_WAIT_S: Final = 2.0
"""A status comes only after all answers are read. A writer waits no longer than this for a slow reader."""


def keeping_status(call: CallT) -> CallT:
    """Returns the call, which must be new. One that is not built as grpcio 1.85 builds it stays as it is."""
    if hasattr(inner := getattr(call, "_cython_call", None), "set_internal_error"):
        vars(call)["_cython_call"] = _StatusKeeper(inner)
    return call


class _StatusKeeper:
    """Stands in for the call of gRPC's core: its public interface has no way to the status that was lost."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def set_internal_error(self, error: str) -> None:
        if not self._inner.done():
            timer = asyncio.get_running_loop().call_later(
                STATUS_WAIT_S, self._inner.set_internal_error, error
            )
            self._inner.add_done_callback(timer.cancel)
