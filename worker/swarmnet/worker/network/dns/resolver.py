"""A resolver in every task's network namespace, at 127.0.0.11: the swarm's names, and the host's resolvers.

The sockets are opened in the namespace by the data path's thread; all the rest is one asyncio process. What a
task asks is hostile until it is parsed, and nobody may keep the worker busy with it.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.dns_names import View
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.worker.network.dns.answers import NotHere, answer, failure
from swarmnet.worker.network.dns.saved_views import load, save
from swarmnet.worker.network.dns.upstream import Outside, framed, read_framed

log = structlog.get_logger()

Sockets: TypeAlias = tuple[socket.socket, socket.socket]
"""UDP, and TCP that listens."""
Inside: TypeAlias = Callable[[str, Callable[[], Sockets]], Awaitable[Sockets]]
"""Calls something in the namespace of the task with that id. OSError if there is none."""

_MOST_OUTSIDE: Final = 64
"""Questions of one task that wait for an answer from outside; more are dropped, and asked again."""
_MOST_CONNECTIONS: Final = 64
_IDLE_S: Final = 10.0
_MOST_BYTES: Final = 4096
_TURN: Final = 16
_PAUSE_S: Final = 0.02
"""A task is answered _TURN questions in a row, and then no more for that long: others have a worker, too."""
_MOST_REMEMBERED: Final = 256


def listen() -> Sockets:
    """Opens the sockets in the network namespace of the calling thread."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for each in (udp, tcp):
            each.bind((RESOLVER_ADDRESS, RESOLVER_PORT))
        tcp.listen(_MOST_CONNECTIONS)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp


class Resolvers:
    """`serve` says for which tasks there are to be resolvers, and what each of them may know; `memory` is a
    file for that, from which the next process `resume`s."""

    def __init__(self, inside: Inside, outside: Outside, memory: Path) -> None:
        self._inside = inside
        self._outside = outside
        self._path = memory
        self._memory = BackgroundWriter[Mapping[str, View]](partial(save, memory), {})
        self._running: dict[str, _Resolver] = {}
        self._refused: set[str] = set()
        """Tasks that cannot have one, as those in a namespace where another task's answers."""

    async def resume(self) -> None:
        """Answer as the process before this one did, until there is something newer."""
        known = await asyncio.to_thread(load, self._path)
        self._memory = BackgroundWriter[Mapping[str, View]](partial(save, self._path), known)
        await self._run(known)

    async def serve(self, views: Mapping[str, View]) -> None:
        """Serves these tasks, by task id, and no others. One whose namespace is gone by now has no
        resolver."""
        await self._run(views)
        self._memory.keep(views)

    async def _run(self, views: Mapping[str, View]) -> None:
        self._refused &= views.keys()
        for task_id in self._running.keys() - views.keys():
            await self._running.pop(task_id).close()
        for task_id, view in views.items():
            if (resolver := self._running.get(task_id)) is not None:
                resolver.show(view)
                continue
            try:
                sockets = await self._inside(task_id, listen)
            except OSError as error:
                if task_id not in self._refused:
                    log.warning("task has no resolver", task=task_id, error=str(error))
                self._refused.add(task_id)
                continue
            resolver = self._running[task_id] = _Resolver(sockets, view, self._outside)
            await resolver.start()

    async def close(self) -> None:
        """Questions wait for the next process, or nobody asks any more."""
        await self._run({})
        await self._memory.close()


class _Resolver:
    """Answers the questions of one task."""

    def __init__(self, sockets: Sockets, view: View, outside: Outside) -> None:
        self._udp, self._tcp = sockets
        self._view = view
        self._outside = outside
        self._rng = random.Random()  # noqa: S311 - it shuffles addresses
        self._answers: dict[bytes, bytes] = {}
        self._jobs: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._connections = 0
        self._pause: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._udp, self._readable)
        self._server = await asyncio.start_server(self._connection, sock=self._tcp)

    async def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._udp)
        if self._pause is not None:
            self._pause.cancel()
        if self._server is not None:
            self._server.close()
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)
        self._udp.close()

    def show(self, view: View) -> None:
        if view != self._view:
            self._view = view
            self._answers.clear()

    def _readable(self) -> None:
        for _ in range(_TURN):
            try:
                query, asker = self._udp.recvfrom(_MOST_BYTES)
            except BlockingIOError:
                return
            except OSError:
                continue  # an asker that did not wait for its answer
            try:
                self._send(self._answer(query), asker)
            except NotHere:
                if len(self._jobs) < _MOST_OUTSIDE:
                    self._go(self._ask_outside(query, asker))
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._udp)
        self._pause = loop.call_later(_PAUSE_S, loop.add_reader, self._udp, self._readable)

    def _answer(self, query: bytes) -> bytes:
        """Most questions come again and again, each with another id."""
        known = self._answers.get(query[2:])
        if known is not None:
            return query[:2] + known
        response = answer(query, self._view, self._rng)
        if response and response[6:8] <= b"\0\1" and len(self._answers) < _MOST_REMEMBERED:
            self._answers[query[2:]] = response[2:]  # of several addresses the order changes each time
        return response

    def _send(self, response: bytes, asker: tuple[str, int]) -> None:
        if response:
            with suppress(OSError):
                self._udp.sendto(response, asker)

    async def _ask_outside(self, query: bytes, asker: tuple[str, int]) -> None:
        self._send(await self._outside.ask(query, self._view.resolvers, tcp=False) or failure(query), asker)

    def _go(self, work: Coroutine[Any, Any, None]) -> None:
        job = asyncio.create_task(work)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)

    async def _connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._jobs.add(task)
        self._connections += 1
        try:
            while self._connections <= _MOST_CONNECTIONS:
                async with asyncio.timeout(_IDLE_S):
                    query = await read_framed(reader)
                    writer.write(framed(await self._answer_by_tcp(query)))
                    await writer.drain()
        except (OSError, EOFError, TimeoutError, asyncio.CancelledError):
            pass  # the task has all that it wanted, or the resolver ends
        finally:
            self._connections -= 1
            self._jobs.discard(task)
            writer.close()

    async def _answer_by_tcp(self, query: bytes) -> bytes:
        try:
            return answer(query, self._view, self._rng, tcp=True)
        except NotHere:
            return await self._outside.ask(query, self._view.resolvers, tcp=True) or failure(query)
