"""Interactive exec sessions: programs started in this node's tasks, each connected to a client by a stream.

Each stream to a manager has its own connection, so a program's output cannot delay keys or heartbeats. When
a stream is full, the program blocks.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, Protocol, Self

import grpc.aio

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import dispatcher_pb2_grpc
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import Cause, ResourceExhausted, SwarmnetError, Unavailable
from swarmnet.core.limits import MAX_EXEC_SESSIONS, MAX_FORWARDED_CONNECTIONS, NODE_QUERY_TIMEOUT_S
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.aio.jobs import Jobs
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.node.channel import translate_rpc_error

_DISCARD_PAUSE_S: Final = 0.05
"""The pause after each chunk of output that has no reader, which limits the CPU spent on discarding it."""
_Stream = AbstractAsyncContextManager[Any]
"""Opens the gRPC call to a manager, or a `_LocalCall`."""


class Program(Protocol):
    """A program that runs in a task."""

    async def run(self, say: Callable[[ExecOutput], Awaitable[None]]) -> int:
        """Pass all output to `say`, which applies backpressure, and return the exit status."""

    async def take(self, message: ExecInput) -> None:
        """Deliver one input message, returning when the program can accept the next."""

    def leave(self) -> bool:
        """Handle the client's disconnection. Report whether the program keeps running until it exits."""

    async def close(self) -> None:
        """Release the program's resources. Called after all other calls have finished."""


class ExecSessions:
    """Runs exec sessions. `manager_address` returns the session's manager, and `start` starts a program."""

    def __init__(
        self,
        manager_address: Callable[[], str],
        connect: Callable[[str], grpc.aio.Channel],
        start: Callable[[ExecSpec], Awaitable[Program]],
    ) -> None:
        self._manager_address, self._connect, self._start = manager_address, connect, start
        self._jobs = Jobs()
        self._open: Counter[str] = Counter()

    async def begin(self, question: dispatcher.ExecQuestion) -> None:
        """Start a program and return once it is connected to the client. Raise SwarmnetError on failure."""
        await self._begin(question.spec, self._call_manager(question.session_id))

    async def run_local(self, spec: ExecSpec, inputs: AsyncIterator[ExecInput]) -> AsyncGenerator[ExecOutput]:
        """Start a program for a client of the worker's socket, and yield its output and exit status."""
        call = _LocalCall(inputs)
        try:
            await self._begin(spec, call)
            while (output := await call.next_output()) is not None:
                yield output
        finally:
            call.hang_up()

    async def _begin(self, spec: ExecSpec, stream: _Stream) -> None:
        started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._jobs.start(self._run_session(spec, stream, started))
        await started

    async def close(self) -> None:
        """Close the input and output of all programs."""
        await self._jobs.cancel()

    async def _run_session(self, spec: ExecSpec, stream: _Stream, started: asyncio.Future[None]) -> None:
        try:
            async with AsyncExitStack() as cleanup:
                relay = await self._serve(spec, stream, started, cleanup)
                await relay.wait_detached()
        except Exception as error:
            if started.done():
                raise
            started.set_exception(error)

    async def _serve(
        self, spec: ExecSpec, stream: _Stream, started: asyncio.Future[None], cleanup: AsyncExitStack
    ) -> _Relay:
        """Open the stream, start the program, and relay until it exits or the client disconnects."""
        kind, limit = (
            ("forwarded connections", MAX_FORWARDED_CONNECTIONS)
            if spec.port
            else ("exec sessions", MAX_EXEC_SESSIONS)
        )
        if self._open[kind] >= limit:
            raise ResourceExhausted(
                f"the task's node already has {limit} {kind}", hint="Wait until one has ended."
            ).with_details(cause=Cause.SESSION_LIMIT)
        self._open[kind] += 1
        try:
            async with stream as call:
                relay = _Relay(call, await self._start(spec))
                cleanup.push_async_callback(relay.close)
                if not started.done():
                    started.set_result(None)
                await relay.run_attached(detach=spec.detach)
                return relay
        finally:
            self._open[kind] -= 1

    @asynccontextmanager
    async def _call_manager(self, session_id: str) -> AsyncIterator[Any]:
        address = self._manager_address()
        async with self._connect(address) as channel:
            call = preserve_status(dispatcher_pb2_grpc.DispatcherStub(channel).ServeExec())
            await _join(call, session_id, address)
            yield call


async def _join(call: Any, session_id: str, address: str) -> None:
    try:
        async with asyncio.timeout(NODE_QUERY_TIMEOUT_S):
            await call.write(ExecOutput(session_id=session_id))
            if await call.read() is grpc.aio.EOF:
                raise Unavailable(f"the manager at {address} closed the exec session", hint="Try again.")
    except grpc.aio.AioRpcError as error:
        raise translate_rpc_error(error, address) from None
    except TimeoutError, asyncio.InvalidStateError:
        raise Unavailable(f"the manager at {address} does not answer", hint="Try again.") from None


class _LocalCall:
    """A local client's stream, with the methods of a gRPC call that `_Relay` uses.

    The relay does not run in the client's handler, because a program may outlive its client.
    """

    def __init__(self, inputs: AsyncIterator[ExecInput]) -> None:
        self._inputs = inputs
        self._outputs: asyncio.Queue[ExecOutput | None] = asyncio.Queue()
        self._delivered, self._over = asyncio.Event(), asyncio.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        """End the output. A client that has its exit status has stopped reading before this."""
        self._outputs.put_nowait(ExecOutput(error="the worker stopped or left the swarm"))
        await self.done_writing()

    async def next_output(self) -> ExecOutput | None:
        """Return the next message for the client, who has received all earlier ones; None at the end."""
        if self._outputs.empty():
            self._delivered.set()
        return await self._outputs.get()

    def hang_up(self) -> None:
        self._over.set()
        self._delivered.set()

    async def read(self) -> object:
        with suppress(grpc.aio.BaseError):  # the client has gone
            return await anext(self._inputs, grpc.aio.EOF)
        return grpc.aio.EOF

    async def write(self, output: ExecOutput) -> None:
        if self._over.is_set():
            raise asyncio.InvalidStateError
        self._delivered.clear()
        self._outputs.put_nowait(output)
        await self._delivered.wait()

    async def done_writing(self) -> None:
        self._outputs.put_nowait(None)

    async def code(self) -> None:
        await self._over.wait()


class _Relay:
    """Relays input and output between an exec session's program and its stream."""

    def __init__(self, call: Any, program: Program) -> None:
        self._call, self._program = call, program
        self._write_lock = asyncio.Lock()
        self._has_reader = True
        self._running = asyncio.create_task(program.run(self._send))

    async def run_attached(self, *, detach: bool) -> None:
        """Relay until the exit status has been delivered or the stream has ended."""
        listening = asyncio.create_task(self._receive())
        over = asyncio.create_task(self._call.code())
        try:
            if not detach:
                await asyncio.wait((self._running, over), return_when=asyncio.FIRST_COMPLETED)
            if detach or self._running.done():
                await self._send(ExecOutput(exit_code=0) if detach else _final_message(self._running))
                with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await self._call.done_writing()
                await over
        finally:
            self._has_reader = False
            await cancel_and_wait(listening, over)

    async def wait_detached(self) -> None:
        """Wait for the program to exit if it survives the client's disconnection, as one without a terminal
        does.
        """
        if self._program.leave():
            await asyncio.wait((self._running,))

    async def close(self) -> None:
        try:
            await cancel_and_wait(self._running)
        finally:
            # gRPC keeps the connection until the call is freed, and an error's traceback refers to self.
            self._call = None
            await self._program.close()

    async def _send(self, output: ExecOutput) -> None:
        async with self._write_lock:
            if self._has_reader:
                try:
                    await self._call.write(output)
                except grpc.aio.AioRpcError, asyncio.InvalidStateError:
                    self._has_reader = False
                else:
                    return
        await asyncio.sleep(_DISCARD_PAUSE_S)

    async def _receive(self) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (message := await self._call.read()) is not grpc.aio.EOF:
                await self._program.take(message)


def _final_message(running: asyncio.Task[int]) -> ExecOutput:
    if (error := running.exception()) is None:
        return ExecOutput(exit_code=running.result())
    return ExecOutput(error=error.message if isinstance(error, SwarmnetError) else repr(error))
