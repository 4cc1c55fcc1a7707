"""Limits on the calls that one worker or read-only client has open at a manager.

An open call holds its request, and then its response until the caller has read it. Operators and managers are
not limited, because they are fully trusted.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias

from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.limits import (
    CALLER_OPEN_CALLS,
    CALLER_REQUEST_BYTES,
    CALLER_RUNNING_CALLS,
    READER_STREAMS,
    WORKER_STREAMS,
)
from swarmnet.manager.identity import Caller, CallerRole

Release: TypeAlias = Callable[[], None]
_STREAMS: Final = {CallerRole.WORKER: WORKER_STREAMS, CallerRole.READER: READER_STREAMS}


@dataclass(slots=True)
class _Usage:
    calls: int = 0
    streams: int = 0
    request_bytes: int = 0
    running: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CALLER_RUNNING_CALLS))


def nothing_to_release() -> None:
    """Do nothing. This is the release function of a call that counts against no quota."""


class Quotas:
    """Limits open calls per caller. Each `begin_` method returns a function to call once when
    the call ends."""

    def __init__(self) -> None:
        self._usage: dict[str, _Usage] = {}

    async def begin_call(self, caller: Caller, request_bytes: int) -> Release:
        """Wait until the call may run. Raise ResourceExhausted if the caller has too many open calls or
        bytes.
        """
        if not _is_limited(caller):
            return nothing_to_release
        usage = self._charge(caller, 1, 0, request_bytes)
        refund = partial(self._count, caller.node_id, -1, 0, -request_bytes)
        try:
            await usage.running.acquire()
        except asyncio.CancelledError:
            refund()
            raise

        def release() -> None:
            usage.running.release()
            refund()

        return release

    def begin_stream(self, caller: Caller, request_bytes: int) -> Release:
        """Count a new stream. Raise ResourceExhausted if the caller has too many open."""
        if not _is_limited(caller):
            return nothing_to_release
        self._charge(caller, 0, 1, request_bytes)
        return partial(self._count, caller.node_id, 0, -1, -request_bytes)

    def _charge(self, caller: Caller, calls: int, streams: int, request_bytes: int) -> _Usage:
        usage = self._usage.get(caller.node_id) or _Usage()
        for wanted, limit, what in (
            (usage.calls + calls, CALLER_OPEN_CALLS, "open calls"),
            (usage.streams + streams, _STREAMS[caller.role], "open streams"),
            (usage.request_bytes + request_bytes, CALLER_REQUEST_BYTES, "bytes of open requests"),
        ):
            if wanted > limit:
                raise ResourceExhausted(
                    f"{caller.node_id} has reached its limit of {limit} {what} at this manager",
                    hint="Wait for calls to end, or give each program a certificate of its own.",
                )
        self._usage[caller.node_id] = usage
        self._count(caller.node_id, calls, streams, request_bytes)
        return usage

    def _count(self, id_: str, calls: int, streams: int, request_bytes: int) -> None:
        usage = self._usage[id_]
        usage.calls += calls
        usage.streams += streams
        usage.request_bytes += request_bytes
        if not usage.calls and not usage.streams:
            del self._usage[id_]


def _is_limited(caller: Caller) -> bool:
    """Report whether quotas apply. Forwarded calls were already counted by the manager that received them."""
    return caller.role in _STREAMS and bool(caller.node_id) and not caller.via
