"""What containers wrote, as their engine keeps it. A position is the next line's time, in ns since 1970.

An engine finds a position by reading the log from its beginning, and knows no limit for an answer. So its
answer is read as far as it is wanted, and stays open for a while, for whoever goes on:

    history: what there is ──► live: what is written from then on ──► over: the container has ended
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final, NamedTuple

from aiohttp import ClientError, ClientResponse

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.frames import read_lines
from swarmnet.worker.threads import Threads

_IDLE_S: Final = 10.0
"""How long an answer stays open for the next question."""
_QUIET_S: Final = 0.05
"""After this time a log that is followed has nothing new."""
_HISTORIES: Final = 8
"""That are open at a time: each has some 400 KiB in its socket's buffers."""
_LAST_LINES: Final = 10_000
"""More are not written between a history's end and the next question. An engine finds them at once."""
_LONGEST_REST_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one answer: some bytes, and what is there by a time of the event loop's clock."""

    most: int
    until: float


class _Place(NamedTuple):
    """The position of a reader. `tail`: how many of the last lines from there on it wants, or -1."""

    task_id: str
    from_ns: int
    tail: int


def _place(asked: dispatcher.LogPosition, since_ns: int) -> _Place:
    return _Place(asked.task_id, max(asked.position, since_ns), -1 if asked.position else asked.tail)


class Logs:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._threads = Threads()
        self._histories = asyncio.Semaphore(_HISTORIES)
        self._open: dict[_Place, dict[_Log, asyncio.TimerHandle]] = {}
        """Open answers, for who goes on. Several readers may be at the same place, each with its own."""

    async def read(
        self, container: str, asked: dispatcher.LogPosition, since_ns: int, *, ended: bool, limits: Limits
    ) -> dispatcher.LogAnswer:
        """What follows the position, in order. DockerError, ClientError."""
        place = _place(asked, since_ns)
        log = self._take(place) or _Log(self._engine, container, self._histories)
        try:
            raw, more = await log.read(place, ended=ended, limits=limits)
            lines, rest = await self._threads.run(read_lines, asked.task_id, raw, ended=log.at_end)
            log.rest = b"" if log.at_end else rest
        except BaseException:
            log.close()
            raise
        position = max([asked.position, *(line.at.ToNanoseconds() + 1 for line in lines)])
        following = dispatcher.LogPosition(
            task_id=asked.task_id, position=position, tail=-1 if position else asked.tail
        )
        self._keep(_place(following, since_ns), log)
        return dispatcher.LogAnswer(lines=lines, next=[following], more=more)

    def close(self) -> None:
        for place, logs in list(self._open.items()):
            for log in list(logs):
                self._drop(place, log)

    def _take(self, place: _Place) -> _Log | None:
        if not (logs := self._open.get(place)):
            return None
        log, idle = logs.popitem()
        idle.cancel()
        if not logs:
            del self._open[place]
        return log

    def _keep(self, place: _Place, log: _Log) -> None:
        idle = asyncio.get_running_loop().call_later(_IDLE_S, self._drop, place, log)
        self._open.setdefault(place, {})[log] = idle

    def _drop(self, place: _Place, log: _Log) -> None:
        logs = self._open[place]
        logs.pop(log).cancel()
        if not logs:
            del self._open[place]
        log.close()


class _Log:
    """The log of one container, as far as somebody has read it."""

    def __init__(self, engine: Engine, container: str, histories: asyncio.Semaphore) -> None:
        self._engine, self._container, self._histories = engine, container, histories
        self._answer: ClientResponse | None = None
        self._live = self._over = False
        self.rest = b""
        """What was read and not told yet."""

    @property
    def at_end(self) -> bool:
        """Whether the engine has no more to say now."""
        return self._answer is None

    async def read(self, place: _Place, *, ended: bool, limits: Limits) -> tuple[bytes, bool]:
        """What is new, and whether to go on at once."""
        parts, size = [self.rest], 0
        while not self._over and size < limits.most:
            if self._answer is None and not await self._ask(place, limits.until):
                return b"", True
            data = await self._next(limits.most - size, limits.until, wait=ended or not self._live)
            if data is None:
                return b"".join(parts), ended or not self._live
            if not data:
                self.close()
                self._over, self._live = ended, True
                return b"".join(parts), False
            parts.append(data)
            size += len(data)
        if len(self.rest) > _LONGEST_REST_BYTES:
            raise ClientError("the engine sent something that is no log")
        return b"".join(parts), not self._over

    async def _ask(self, place: _Place, until: float) -> bool:
        """False if there is no answer by then, or there are too many histories open."""
        parameters = {
            "stdout": 1,
            "stderr": 1,
            "timestamps": 1,
            "since": f"{place.from_ns // 10**9}.{place.from_ns % 10**9:09}",
            "follow": int(self._live),
            "tail": _LAST_LINES if self._live else place.tail if place.tail >= 0 else "all",
        }
        try:
            async with asyncio.timeout_at(until):
                if not self._live:
                    await self._histories.acquire()
                try:
                    self._answer = await self._engine.stream(f"containers/{self._container}/logs", parameters)
                except BaseException:
                    self._release()
                    raise
        except TimeoutError:
            return False
        return True

    async def _next(self, most: int, until: float, *, wait: bool) -> bytes | None:
        """None if nothing has come by then; nothing at the end."""
        assert self._answer is not None
        now = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout_at(until if wait else min(until, now + _QUIET_S)):
                return await self._answer.content.read(most)
        except TimeoutError:
            return None

    def close(self) -> None:
        """Closes the connection: whatever else the engine has to say, nobody reads."""
        if self._answer is not None:
            self._answer.close()
            self._answer = None
            self._release()

    def _release(self) -> None:
        if not self._live:
            self._histories.release()
