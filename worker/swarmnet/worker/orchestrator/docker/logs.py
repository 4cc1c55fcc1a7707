"""Container logs, read from the Docker engine. A position is the next line's time in Unix nanoseconds.

The engine finds a position by scanning the log from its start, and cannot limit the size of a response. The
worker therefore reads only as much as it needs, and keeps the response open briefly for the next request:

      history (existing lines) ──► live (following new lines) ──► finished (the container has exited)

A history ends where the log did when it was requested. If it has to be requested again, it ends at the time
of the first request, which the reader's position carries as `end`.

A live response can skip lines without a sign: it starts a fixed number of lines before the end, and the
engine passes over whole files if it lags. So it is given up unless it begins with a line that the reader has,
and when the reader falls behind a log that rotates. A new history then continues from the reader's position.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import dropwhile
from typing import Final, NamedTuple

from aiohttp import ClientError, ClientResponse

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.frames import read_lines
from swarmnet.worker.orchestrator.docker.log_limits import LogLimit, read_limit
from swarmnet.worker.system.threads import Threads

_IDLE_TIMEOUT_S: Final = 10.0
"""How long a response stays open for the next request."""
_QUIET_S: Final = 0.05
"""How long to wait for new lines in a followed log. A reader this far behind has caught up."""
_MAX_HISTORIES: Final = 8
"""The limit on open history responses. Each holds about 400 KiB in socket buffers."""
_LAST_LINES: Final = 10_000
"""The `tail` of a live request, which spares the engine a full scan."""
_CHECK_S: Final = 2.5
"""How long a read may overrun its deadline to find out whether the log has been rotated."""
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
    position: int


def _cursor(requested: dispatcher.LogPosition, since_ns: int) -> _Cursor:
    return _Cursor(
        requested.task_id,
        max(requested.position, since_ns),
        -1 if requested.position else requested.tail,
        requested.position,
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
        answer = dispatcher.LogAnswer()
        position, left = requested.position, limits.max_bytes
        try:
            while True:
                raw, more = await log.read(cursor, ended=ended, limits=Limits(left, limits.until))
                left -= (size := len(raw) - len(log.rest))
                new, rest = await self._threads.run(read_lines, requested.task_id, raw, ended=log.at_end)
                log.rest = b"" if log.at_end else rest
                if log.may_skip(cursor, new, size):
                    log.restart()
                    more = True
                    break
                if new and not log.has_lines:
                    log.has_lines = True
                    answer.gaps.extend(await log.gaps_before(cursor, new, limits.until + _CHECK_S))
                position = max([position, *(line.at.ToNanoseconds() + 1 for line in new)])
                answer.lines.extend(log.unseen(cursor, new))
                if ended or not log.is_following:
                    break
                more &= position < end_ns - _QUIET_S * 10**9  # a live response has no end of its own
                if not more or left <= 0:
                    log.pause(caught_up=not more)
                    break
        except BaseException:
            log.close()
            raise
        following = dispatcher.LogPosition(
            task_id=requested.task_id,
            position=position,
            tail=requested.tail if more and not position else -1,
            end=end_ns if more else 0,
            caught_up=not more,
        )
        answer.next.append(following)
        answer.more = more
        self._keep(_cursor(following, since_ns), log)
        return answer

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
        idle = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, self._drop, cursor, log)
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
        self._is_response_live = self._overlaps = False
        """The kind of the latest response, and whether it is still at lines that the reader has."""
        self._limit: LogLimit | None = None
        self._has_read_limit = False
        self._lag_bytes = 0
        """The bytes of the live response since the reader last caught up."""
        self.has_lines = False
        """True once the latest response has returned a line."""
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

    def may_skip(self, cursor: _Cursor, lines: Sequence[types.LogLine], size: int) -> bool:
        """Count `size` bytes just read, and report whether a live response may have skipped lines."""
        if not self._is_response_live:
            return False
        if lines and not self.has_lines and lines[0].at.ToNanoseconds() >= cursor.from_ns:
            return True
        self._lag_bytes += size
        return self._limit is not None and self._lag_bytes > self._limit.file_bytes // 4

    def restart(self) -> None:
        """Give up the live response. The next read requests a history."""
        self.close()
        self._live = self._finished = False
        self.rest = b""

    def unseen(self, cursor: _Cursor, lines: list[types.LogLine]) -> list[types.LogLine]:
        """Return `lines` without those that were requested only to find the reader's place."""
        if cursor.tail == 0:
            return []
        if self._overlaps:
            lines = list(dropwhile(lambda line: line.at.ToNanoseconds() < cursor.from_ns, lines))
            self._overlaps = not lines
        return lines

    async def gaps_before(
        self, cursor: _Cursor, lines: Sequence[types.LogLine], until: float
    ) -> list[types.LogGap]:
        """Return what rotation has taken from the reader before `lines`, the first of a response."""
        first = lines[0].at
        if not self._is_response_live and 0 <= cursor.tail <= len(lines):
            return []
        async with asyncio.timeout_at(until):
            if not self._has_read_limit:
                self._limit, self._has_read_limit = await read_limit(self._engine, self._container), True
            if self._limit is None or first.ToNanoseconds() < cursor.from_ns:
                return []
            if not (cursor.position or await self._limit.may_be_reached(self._engine)):
                return []
            is_selection = cursor.from_ns or cursor.tail >= 0
            if is_selection and await self._oldest_ns() < first.ToNanoseconds():
                return []
        cause = types.LOG_GAP_CAUSE_ROTATED if cursor.position else types.LOG_GAP_CAUSE_MAYBE_ROTATED
        return [types.LogGap(task_ids=[cursor.task_id], cause=cause, before=first)]

    async def _oldest_ns(self) -> float:
        """Return the time of the oldest line that the engine has."""
        parameters = {
            "stdout": 1,
            "stderr": 1,
            "timestamps": 1,
            "since": _engine_time(0),
            "follow": 0,
            "tail": "all",
        }
        response = await self._engine.stream(f"containers/{self._container}/logs", parameters)
        with closing(response):
            raw = b""
            while data := await response.content.read(1024):
                raw += data
                if lines := read_lines("", raw, ended=False)[0]:
                    return lines[0].at.ToNanoseconds()
        return math.inf

    async def _request(self, cursor: _Cursor, until: float) -> bool:
        """Request the log from the engine. Return False if the response has not begun by `until`."""
        # Both kinds begin with the reader's last line, if it has one. A tail of 0 needs one for its position.
        since_ns = cursor.position - 1 if cursor.position else 0 if self._live else cursor.from_ns
        parameters = {
            "stdout": 1,
            "stderr": 1,
            "timestamps": 1,
            "since": _engine_time(since_ns),
            "follow": int(self._live),
            "tail": _LAST_LINES if self._live else max(cursor.tail, 1) if cursor.tail >= 0 else "all",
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
        self._is_response_live, self._overlaps, self.has_lines, self._lag_bytes = self._live, True, False, 0
        return True

    async def _next(self, max_bytes: int, until: float) -> bytes | None:
        """Read the next chunk of the response. Return None on timeout and b"" at its end."""
        assert self._response is not None
        try:
            async with asyncio.timeout_at(until):
                return await self._response.content.read(max_bytes)
        except TimeoutError:
            return None

    def pause(self, *, caught_up: bool) -> None:
        """Let lines collect in the socket until the next read. Otherwise each would wake the event loop."""
        if caught_up:
            self._lag_bytes = 0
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
