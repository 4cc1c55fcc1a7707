"""A swarm's control API for programs.

    async with Client(["10.0.0.1:2377", "10.0.0.2:2377"], Identity.in_folder(Path("operator"))) as swarm:
        config = await swarm.GetConfig(GetRequest(ref="web"))

All calls of the program share one stream to one manager: make as many at once as you like. When a manager
is lost, the calls go on at the next one, where that is safe: reads, and whatever takes a request id, which is
made up if the request has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from contextlib import aclosing
from typing import Any, Self

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.control import A, Control, Dialogue, Q, Rpc, Stream
from swarmnet.client.failures import NotSent, why
from swarmnet.client.managers import Identity, Managers
from swarmnet.client.pipe import Pipe
from swarmnet.client.tries import PASSING, TIMEOUT_S, Pages, Place, Tries
from swarmnet.core.errors import Conflict, SwarmnetError, Unavailable
from swarmnet.host.streams import keeping_status

__all__ = ["TIMEOUT_S", "Client", "Identity"]


class Client(Control):
    """Connects with the first call. Event loop only."""

    def __init__(
        self, managers: Sequence[str], identity: Identity | None = None, timeout_s: float = TIMEOUT_S
    ) -> None:
        """`managers`: host:port each; or unix:PATH, for root on that host, who needs no identity."""
        self._managers = Managers(managers, identity)
        self._timeout_s = timeout_s

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._managers.close()

    async def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        """What a failure means: `Tries`."""
        now = asyncio.get_running_loop().time
        ends_at = now() + (self._timeout_s if timeout_s is None else timeout_s)
        if not rpc.in_pages:
            return rpc.answer.FromString(await self._answer(Tries(rpc, request, ends_at)))
        pages, whole = Pages(rpc, request), None
        while whole is None:
            try:
                whole = pages.take(await self._answer(Tries(rpc, pages.request, ends_at)))
                ends_at = ends_at if timeout_s is not None else now() + self._timeout_s  # for each page
            except Conflict as error:
                pages.begin_again(error)
        return whole

    async def _answer(self, tries: Tries) -> bytes:
        loop = asyncio.get_running_loop()
        while True:
            try:
                return await self._ask(tries, tries.ends_at - loop.time())
            except SwarmnetError as error:
                pause_s = tries.pause_after(error, loop.time())
            await asyncio.sleep(pause_s)

    async def watch(
        self, *kinds: control.ObjectKind.ValueType, after: int = 0
    ) -> AsyncGenerator[control.WatchEvent]:
        """Every change of these kinds of objects, all if none, from now on or from index `after` on.

        The first event has no object: the watch has begun, list what there is now. When the manager is lost
        the next one goes on, and nothing is missed or told twice, but that a change of several objects may
        begin again. MissedChanges after too long a break: list again. Unavailable when nobody answers for the
        client's time.
        """
        loop = asyncio.get_running_loop()
        place = Place(kinds, after, self._timeout_s, loop.time())
        while True:
            try:
                async for event in self.Watch(place.request):
                    place.told(event, loop.time())
                    yield event
                raise Unavailable("the manager ended the watch", hint="Watch again.")
            except SwarmnetError as error:
                pause_s = place.pause_after(error, loop.time())
            await asyncio.sleep(pause_s)

    async def stream(self, rpc: Stream[Q, A], request: Q) -> AsyncGenerator[A]:
        """The answers of one manager, until it has sent all or the connection is lost."""
        async with aclosing(self._streamed(rpc, "unary_stream", request)) as answers:
            async for answer in answers:
                yield answer

    async def talk(self, rpc: Dialogue[Q, A], requests: AsyncIterable[Q]) -> AsyncGenerator[A]:
        """The answers of one manager, as `stream` gives them, to a call that sends many requests."""
        async with aclosing(self._streamed(rpc, "stream_stream", requests)) as answers:
            async for answer in answers:
                yield answer

    async def _streamed(
        self, rpc: Stream[Q, A] | Dialogue[Q, A], kind: str, requests: Q | AsyncIterable[Q]
    ) -> AsyncGenerator[A]:
        pipe, channel = await self._managers.channel()
        open_stream: Any = getattr(channel, kind)(
            rpc.path,
            request_serializer=lambda each: each.SerializeToString(),
            response_deserializer=rpc.answer.FromString,
        )
        answers = keeping_status(open_stream(requests))
        try:
            async for answer in answers:
                yield answer
        except grpc.aio.AioRpcError as error:
            self._managers.leave(pipe)
            raise why(error) from None
        finally:
            answers.cancel()

    async def _ask(self, tries: Tries, left_s: float) -> bytes:
        pipe = self._managers.open_pipe() or await self._connected_pipe(left_s)
        try:
            return await pipe.call(tries.rpc.name, tries.request, left_s)
        except PASSING:
            self._managers.leave(pipe)
            raise

    async def _connected_pipe(self, left_s: float) -> Pipe:
        try:
            async with asyncio.timeout(left_s):
                return await self._managers.pipe()
        except TimeoutError:
            raise NotSent("no manager could be reached in time", hint="Are they running?") from None
