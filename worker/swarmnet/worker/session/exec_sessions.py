"""Programs in this node's tasks that operators talk with, and the streams to managers that connect them.

A stream has a connection of its own: what a program writes can fill that, and never what carries keys and
heartbeats. The program waits then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol

import grpc.aio

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import dispatcher_pb2_grpc
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import ResourceExhausted, SwarmnetError, Unavailable
from swarmnet.core.limits import MAX_EXEC_SESSIONS, NODE_QUERY_TIMEOUT_S
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.node.channel import translate_rpc_error
from swarmnet.worker.jobs import Jobs

_UNHEARD_PAUSE_S: Final = 0.05
"""The pause after each piece that a program writes while nobody listens: so it costs this worker little."""


class Program(Protocol):
    """A program that runs in a task."""

    async def run(self, say: Callable[[ExecOutput], Awaitable[None]]) -> int:
        """Returns the exit status, after `say` got all output. `say` returns when there may be more."""

    async def take(self, message: ExecInput) -> None:
        """Returns when there may be another one."""

    def leave(self) -> bool:
        """Nobody talks with it any more. Whether it goes on to its end."""

    async def close(self) -> None:
        """Called once nothing else of the program is under way."""


class ExecSessions:
    """`place`: the address of the manager that this node has its session with; `start` runs a program."""

    def __init__(
        self,
        place: Callable[[], str],
        connect: Callable[[str], grpc.aio.Channel],
        start: Callable[[ExecSpec], Awaitable[Program]],
    ) -> None:
        self._place, self._connect, self._start = place, connect, start
        self._jobs = Jobs()
        self._open = 0

    async def begin(self, question: dispatcher.ExecQuestion) -> None:
        """Returns when the program runs, and is connected with who asked for it. SwarmnetError."""
        if self._open >= MAX_EXEC_SESSIONS:
            raise ResourceExhausted(
                f"its node has {MAX_EXEC_SESSIONS} such commands already", hint="Wait until one has ended."
            )
        begun: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._jobs.start(self._carry(question, begun))
        await begun

    async def close(self) -> None:
        """Ends the input and output of all programs."""
        await self._jobs.cancel()

    async def _carry(self, question: dispatcher.ExecQuestion, begun: asyncio.Future[None]) -> None:
        talk = None
        try:
            talk = await self._connected(question, begun)
            await talk.run_on()
        except Exception as error:
            if begun.done():
                raise
            begun.set_exception(error)
        finally:
            if talk is not None:
                await talk.close()

    async def _connected(self, question: dispatcher.ExecQuestion, begun: asyncio.Future[None]) -> _Talk:
        """Returns when the program has ended and that is told, or when nobody is there to be told."""
        self._open += 1
        try:
            address = self._place()
            async with self._connect(address) as channel:
                call = preserve_status(dispatcher_pb2_grpc.DispatcherStub(channel).ServeExec())
                await _join(call, question.session_id, address)
                talk = _Talk(call, await self._start(question.spec))
                if not begun.done():
                    begun.set_result(None)
                try:
                    await talk.until_over(detach=question.spec.detach)
                except BaseException:
                    await talk.close()
                    raise
                return talk
        finally:
            self._open -= 1


async def _join(call: Any, session_id: str, address: str) -> None:
    try:
        async with asyncio.timeout(NODE_QUERY_TIMEOUT_S):
            await call.write(ExecOutput(session_id=session_id))
            if await call.read() is grpc.aio.EOF:
                raise Unavailable(f"the manager at {address} joined nobody with it", hint="Try again.")
    except grpc.aio.AioRpcError as error:
        raise translate_rpc_error(error, address) from None
    except (TimeoutError, asyncio.InvalidStateError):
        raise Unavailable(f"the manager at {address} does not answer", hint="Try again.") from None


class _Talk:
    """Carries what a program and the other end of a stream say to each other."""

    def __init__(self, call: Any, program: Program) -> None:
        self._call, self._program = call, program
        self._turn = asyncio.Lock()
        self._heard = True
        self._running = asyncio.create_task(program.run(self._say))

    async def until_over(self, *, detach: bool) -> None:
        """Returns when the other end knows how the program ended, or is gone."""
        listening = asyncio.create_task(self._listen())
        over = asyncio.create_task(self._call.code())
        try:
            if not detach:
                await asyncio.wait((self._running, over), return_when=asyncio.FIRST_COMPLETED)
            if detach or self._running.done():
                await self._say(ExecOutput(exit_code=0) if detach else _last(self._running))
                with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await self._call.done_writing()
                await over
        finally:
            self._heard = False
            for each in (listening, over):
                each.cancel()
            await asyncio.gather(listening, over, return_exceptions=True)

    async def run_on(self) -> None:
        """Nobody listens any more. A program without a terminal goes on."""
        if self._program.leave():
            await asyncio.wait((self._running,))

    async def close(self) -> None:
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)
        await self._program.close()

    async def _say(self, output: ExecOutput) -> None:
        if self._heard:
            try:
                async with self._turn:
                    await self._call.write(output)
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                self._heard = False
            else:
                return
        await asyncio.sleep(_UNHEARD_PAUSE_S)

    async def _listen(self) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (message := await self._call.read()) is not grpc.aio.EOF:
                await self._program.take(message)


def _last(running: asyncio.Task[int]) -> ExecOutput:
    if (error := running.exception()) is None:
        return ExecOutput(exit_code=running.result())
    return ExecOutput(error=error.message if isinstance(error, SwarmnetError) else repr(error))
