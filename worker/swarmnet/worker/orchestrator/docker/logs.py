"""Container logs, read from the Docker engine. A position is the next line's time in Unix nanoseconds.

The engine finds a position by scanning the log from its start, and cannot limit the size of a response. The
worker therefore reads only as much as it needs, and keeps the response open briefly for the next request:

      history (existing lines) ──► live (following new lines) ──► finished (the container has exited)

A history ends where the log did when it was requested. If it has to be requested again, it ends at the time
of the first request, which the reader's position carries as `end`.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import Final, NamedTuple

from aiohttp import ClientError, ClientResponse

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.frames import read_lines
from swarmnet.worker.system.threads import Threads

_IDLE_S: Final = 10.0
"""How long a response stays open for the next request."""
_QUIET_S: Final = 0.05
"""How long to wait for new lines in a followed log. A reader this far behind has caught up."""
_MAX_HISTORIES: Final = 8
"""The limit on open history responses. Each holds about 400 KiB in socket buffers."""
_LAST_LINES: Final = 10_000
"""The `tail` of a live request, which spares the engine a full scan. It is assumed to exceed the number of
lines written between the end of the history and that request.
"""
_MAX_REST_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one log read: a size in bytes and a deadline on the event loop's clock."""

    max_bytes: int
    until: float


class _Cursor(NamedTuple):
    """A reader's position in a task's log. `tail` selects only that many last lines; -1 selects all."""

    task_id: str
    from_ns: int
    tail: int


def _cursor(requested: dispatcher.LogPosition, since_ns: int) -> _Cursor:
    return _Cursor(
        requested.task_id, max(requested.position, since_ns), -1 if requested.position else requested.tail
    )


def _engine_time(at_ns: int) -> str:
    return f"{at_ns // 10**9}.{at_ns % 10**9:09}"


class Logs:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._threads = Threads()
        self._histories = asyncio.Semaphore(_MAX_HISTORIES)
        self._open: dict[_Cursor, dict[_Log, asyncio.TimerHandle]] = {}
        """The open log streams and their idle timers, by position. Each reader has its own stream."""

    async def read(
        self, container: str, requested: dispatcher.LogPosition, since_ns: int, *, ended: bool, limits: Limits
    ) -> dispatcher.LogAnswer:
        """Return a container's log lines from a position on, and the next position.

        Raise DockerError or ClientError if the request fails.
        """
        cursor = _cursor(requested, since_ns)
        end_ns = requested.end or time.time_ns()
        log = self._take(cursor) or _Log(self._engine, container, self._histories, requested.end)
        lines: list[types.LogLine] = []
        position, left = requested.position, limits.max_bytes
        try:
            while True:
                raw, more = await log.read(cursor, ended=ended, limits=Limits(left, limits.until))
                left -= len(raw) - len(log.rest)
                new, rest = await self._threads.run(read_lines, requested.task_id, raw, ended=log.at_end)
                log.rest = b"" if log.at_end else rest
                lines += new
                position = max([position, *(line.at.ToNanoseconds() + 1 for line in new)])
                if ended or not log.is_following:
                    break
                more &= position < end_ns - _QUIET_S * 10**9  # a live response has no end of its own
                if not more or left <= 0:
                    log.pause()
                    break
        except BaseException:
            log.close()
            raise
        following = dispatcher.LogPosition(
            task_id=requested.task_id,
            position=position,
            tail=-1 if position else requested.tail,
            end=end_ns if more else 0,
            caught_up=not more,
        )
        self._keep(_cursor(following, since_ns), log)
        return dispatcher.LogAnswer(lines=lines, next=[following], more=more)

    def close(self, task_id: str | None = None) -> None:
        """Close the open streams of one task, or of all. Their readers' positions stay valid."""
        for cursor, logs in list(self._open.items()):
            if task_id in (None, cursor.task_id):
                for log in list(logs):
                    self._drop(cursor, log)

    def _take(self, cursor: _Cursor) -> _Log | None:
        if not (logs := self._open.get(cursor)):
            return None
        log, idle = logs.popitem()
        idle.cancel()
        if not logs:
            del self._open[cursor]
        return log

    def _keep(self, cursor: _Cursor, log: _Log) -> None:
        idle = asyncio.get_running_loop().call_later(_IDLE_S, self._drop, cursor, log)
        self._open.setdefault(cursor, {})[log] = idle

    def _drop(self, cursor: _Cursor, log: _Log) -> None:
        logs = self._open[cursor]
        logs.pop(log).cancel()
        if not logs:
            del self._open[cursor]
        log.close()


class _Log:
    """One reader's stream of a container's log."""

    def __init__(self, engine: Engine, container: str, histories: asyncio.Semaphore, until_ns: int) -> None:
        self._engine, self._container, self._histories = engine, container, histories
        self._until_ns = until_ns
        """If not 0, the time at which the next history ends."""
        self._response: ClientResponse | None = None
        self._paused: asyncio.Transport | None = None
        self._live = self._finished = False
        self.rest = b""
        """Bytes that were read from the engine but not yet returned as lines."""

    @property
    def at_end(self) -> bool:
        """True if no log response from the Docker engine is open, so there are no more lines for now."""
        return self._response is None

    @property
    def is_following(self) -> bool:
        """True if a live response is open."""
        return self._live and self._response is not None

    async def read(self, cursor: _Cursor, *, ended: bool, limits: Limits) -> tuple[bytes, bool]:
        """Return the unread log data, and whether there may be more. A live log is read in single chunks."""
        if self._paused is not None:
            self._paused.resume_reading()
            self._paused = None
        parts, size, until = [self.rest], 0, limits.until
        while not self._finished and size < limits.max_bytes:
            if self._response is None and not await self._request(cursor, limits.until):
                return b"", True
            if is_polling := self._live and not ended:
                until = min(until, asyncio.get_running_loop().time() + _QUIET_S)
            data = await self._next(limits.max_bytes - size, until)
            if data is None:
                return b"".join(parts), ended or not self._live
            if not data:
                self.close()
                if not self._until_ns:  # a history that was cut short may have left any number of lines
                    self._finished, self._live = ended, True
                self._until_ns = 0
                return b"".join(parts), False
            parts.append(data)
            size += len(data)
            if is_polling:
                break
        if len(self.rest) > _MAX_REST_BYTES:
            raise ClientError("the container engine sent malformed log data")
        return b"".join(parts), not self._finished

    async def _request(self, cursor: _Cursor, until: float) -> bool:
        """Request the log from the engine. Return False if the response has not begun by `until`."""
        parameters = {
            "stdout": 1,
            "stderr": 1,
            "timestamps": 1,
            "since": _engine_time(cursor.from_ns),
            "follow": int(self._live),
            "tail": _LAST_LINES if self._live else cursor.tail if cursor.tail >= 0 else "all",
        }
        if self._until_ns:
            parameters["until"] = _engine_time(self._until_ns)
        try:
            async with asyncio.timeout_at(until):
                if not self._live:
                    await self._histories.acquire()
                try:
                    self._response = await self._engine.stream(
                        f"containers/{self._container}/logs", parameters
                    )
                except BaseException:
                    self._release()
                    raise
        except TimeoutError:
            return False
        return True

    async def _next(self, max_bytes: int, until: float) -> bytes | None:
        """Read the next chunk of the response. Return None on timeout and b"" at its end."""
        assert self._response is not None
        try:
            async with asyncio.timeout_at(until):
                return await self._response.content.read(max_bytes)
        except TimeoutError:
            return None

    def pause(self) -> None:
        """Let lines collect in the socket until the next read. Otherwise each would wake the event loop."""
        connection = self._response.connection if self._response is not None else None
        if connection is not None and connection.transport is not None and connection.transport.is_reading():
            self._paused = connection.transport
            self._paused.pause_reading()

    def close(self) -> None:
        """Close the response, discarding unread data."""
        self._paused = None
        if self._response is not None:
            self._response.close()
            self._response = None
            self._release()

    def _release(self) -> None:
        if not self._live:
            self._histories.release()
