"""The listener of `swarmnet port-forward`, which opens an exec session for each connection."""

import asyncio
import os
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Final

from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, Segment
from swarmnet.cli.output.printing import echo, print_error
from swarmnet.client.client import Client
from swarmnet.client.tries import TRANSIENT
from swarmnet.core.errors import (
    FailedPrecondition,
    OutcomeUnknown,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.host.aio.cancellation import Cancellable, cancel_and_wait
from swarmnet.host.aio.jobs import Jobs
from swarmnet.host.aio.tcp_relay import TcpRelay, reset_on_close

_HOST: Final = "127.0.0.1"
_CONNECT_S: Final = 30.0
"""How long a new connection waits for a leader and a running task."""
_PAUSE_S: Final = 1.0


async def serve(client: Client, local: int, spec: ExecSpec) -> None:
    """Forward the connections to port `local` until cancelled. Then reset them, and close the client."""
    connections, serving = Jobs(), Cancellable()
    with _listen(local, spec) as listener, serving:
        echo(f"Forwarding {_HOST}:{listener.getsockname()[1]} to port {spec.port} of {spec.ref}")
        try:
            while True:
                try:
                    sock, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:
                    print_error(Unavailable(f"cannot accept a connection: {error.strerror}"))
                    await asyncio.sleep(_PAUSE_S)
                else:
                    connections.start(_forward(client, sock, spec, serving))
        finally:
            await connections.cancel()
            await client.close()


def _listen(local: int, spec: ExecSpec) -> socket.socket:
    try:
        listener = socket.create_server((_HOST, local))
    except OSError as error:
        raise FailedPrecondition(
            f"cannot listen on {_HOST}:{local}: {os.strerror(error.errno or 0)}",
            hint=f"Choose another local port, or 0:{spec.port} for any free one.",
        ) from None
    listener.setblocking(False)
    reset_on_close(listener)  # accepted sockets inherit it
    return listener


async def _forward(client: Client, sock: socket.socket, spec: ExecSpec, serving: Cancellable) -> None:
    with sock, suppress(OSError):  # the local program has reset the connection
        try:
            await _connect_and_relay(client, sock, spec)
        except Unauthenticated as error:  # no later connection can succeed
            serving.end(error)
        except OutcomeUnknown:
            print_error(Unavailable(f"a connection to {spec.ref} lost its manager", hint="Connect again."))
        except SwarmnetError as error:
            print_error(SwarmnetError(f"a connection to {spec.ref} failed: {error.message}", hint=error.hint))


async def _connect_and_relay(client: Client, sock: socket.socket, spec: ExecSpec) -> None:
    deadline = time.monotonic() + _CONNECT_S
    while True:
        async with aclosing(_Inputs()) as inputs, aclosing(client.ExecSession(inputs.after(spec))) as outputs:
            try:
                first = await _next_segment(outputs)
            except TRANSIENT:  # nothing was read from the socket yet, so it is safe to retry
                if time.monotonic() > deadline:
                    raise
            else:
                relay = TcpRelay(sock, inputs.send)
                both = asyncio.create_task(relay.run()), asyncio.create_task(_receive(first, outputs, relay))
                try:
                    await asyncio.gather(*both)
                finally:
                    await cancel_and_wait(*both)
                return
        await asyncio.sleep(_PAUSE_S)


async def _receive(segment: Segment | None, outputs: AsyncIterator[ExecOutput], relay: TcpRelay) -> None:
    while segment is not None:
        relay.take(segment)
        segment = await _next_segment(outputs)


async def _next_segment(outputs: AsyncIterator[ExecOutput]) -> Segment | None:
    """Return the next segment, or None after a normal end. Raise SwarmnetError after any other."""
    if (output := await anext(outputs, None)) is None:
        raise Unavailable("the manager ended the session", hint="Connect again.")
    if output.HasField("error"):
        raise FailedPrecondition(
            output.error, hint="The task may have stopped, or not listen there. See `swarmnet service ps`."
        )
    return None if output.HasField("exit_code") else output.segment


class _Inputs:
    """The request stream of one session."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[Segment | None] = asyncio.Queue()

    async def after(self, spec: ExecSpec) -> AsyncGenerator[ExecInput]:
        yield ExecInput(spec=spec)
        while (segment := await self._queue.get()) is not None:
            self._queue.task_done()
            yield ExecInput(segment=segment)

    async def send(self, segment: Segment) -> None:
        self._queue.put_nowait(segment)
        await self._queue.join()

    async def aclose(self) -> None:
        self._queue.put_nowait(None)
