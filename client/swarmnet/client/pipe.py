"""The client side of the Pipeline RPC, which multiplexes concurrent calls over one stream to a manager.

Calls made in one iteration of the event loop, or while the previous message is being sent, are batched into
one message. Followers also use this to forward requests to the leader.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.failures import Lost, NotSent, TimedOut, check_request_size, translate_error
from swarmnet.core.errors import (
    Internal,
    PermissionDenied,
    SwarmnetError,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.status import decode
from swarmnet.host.aio.deadlines import Deadlines
from swarmnet.host.aio.outbox import Outbox
from swarmnet.host.aio.streams import preserve_status

PIPELINE: Final = "/swarmnet.api.v1.Control/Pipeline"
_LONGEST_S: Final = (2**32 - 1) // 1000
"""The limit of PipelineCall.timeout_ms, 49 days. A call with a later deadline gets none."""
_TIMEOUT_MARGIN_S: Final = 0.2
"""Added to a call's timeout on the client, so that the manager's more precise error arrives first."""


class Pipe:
    """One Pipeline stream. Once it ends, `ended` holds the error and it cannot be reused. Not thread-safe."""

    def __init__(self, channel: grpc.aio.Channel, on_renew: Callable[[], None] = lambda: None) -> None:
        """`on_renew` is called when the manager asks for a renewal of the client's certificate."""
        self._on_renew = on_renew
        open_stream: Any = channel.stream_stream(PIPELINE)
        self._stream: Any = preserve_status(open_stream())
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._outbox = Outbox(control.PipelineRequest)
        self._deadlines = Deadlines(self._time_out)
        self._number = 0
        self._closing = False
        self.ended: SwarmnetError | None = None
        self._reading = asyncio.create_task(self._read())
        self._writing = asyncio.create_task(self._write())

    async def call(
        self,
        method: str,
        request: bytes,
        timeout_s: float | None = None,
        forwarded: control.PipelineCaller | None = None,
    ) -> bytes:
        """Send an encoded request and return the encoded response.

        Raise NotSent, Lost, ResourceExhausted (the request is too large), or the manager's error.
        """
        if self.ended is not None or self._closing:
            raise NotSent("the connection to the manager is closed", hint="Try again.")
        check_request_size(request)
        if timeout_s is not None and timeout_s > _LONGEST_S:
            timeout_s = None
        number, answer = self._expect()
        self._add(number, method, request, timeout_s, forwarded)
        if timeout_s is None:
            return await answer
        self._deadlines.add(number, timeout_s + _TIMEOUT_MARGIN_S)
        try:
            return await answer
        finally:
            self._deadlines.discard(number)

    async def close(self, grace_s: float = 1.0) -> None:
        """Wait up to `grace_s` for calls in flight, then end the stream."""
        self._closing = True
        self._outbox.close()
        await asyncio.wait((self._reading,), timeout=grace_s)
        self._stream.cancel()
        await asyncio.wait((self._reading, self._writing))

    def _expect(self) -> tuple[int, asyncio.Future[bytes]]:
        self._number += 1
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting[self._number] = answer
        return self._number, answer

    def _add(
        self,
        number: int,
        method: str,
        request: bytes,
        timeout_s: float | None,
        forwarded: control.PipelineCaller | None,
    ) -> None:
        timeout_ms = 0 if timeout_s is None else max(1, int(timeout_s * 1e3))
        self._outbox.place(len(request)).calls.add(
            id=number, method=method, request=request, timeout_ms=timeout_ms, forwarded=forwarded
        )

    def _time_out(self, number: int) -> None:
        """Fail a call that timed out. The manager knows the deadline, so it must be down or hung."""
        if (answer := self._waiting.pop(number, None)) is not None and not answer.done():
            answer.set_exception(TimedOut())

    async def _write(self) -> None:
        try:
            while (message := await self._outbox.take()) is not None:
                await self._stream.write(message.SerializeToString())
            await self._stream.done_writing()
        except grpc.RpcError, asyncio.InvalidStateError:
            return  # the reader task gets the error

    async def _read(self) -> None:
        ended: SwarmnetError = Unavailable("the manager ended the connection", hint="Try again.")
        try:
            while (raw := await self._stream.read()) is not grpc.aio.EOF:
                if (message := control.PipelineResponse.FromString(raw)).renew:
                    self._on_renew()
                for each in message.answers:
                    self._deliver(each)
        except grpc.aio.AioRpcError as error:
            ended = translate_error(error)
        except DecodeError:
            ended = Internal("cannot decode the manager's response as a PipelineResponse")
        except asyncio.CancelledError:
            pass  # cancelled by `close`, or the channel was closed
        finally:
            self._end(ended)

    def _deliver(self, answer: control.PipelineAnswer) -> None:
        waiting = self._waiting.pop(answer.id, None)
        if waiting is None or waiting.done():
            return
        if answer.HasField("error"):
            error = decode(answer.error) or Internal("the manager returned an error in an unknown format")
            waiting.set_exception(error)
        else:
            waiting.set_result(answer.response)

    def _end(self, cause: SwarmnetError) -> None:
        self.ended = cause
        self._writing.cancel()
        self._deadlines.close()
        unsent = {each.id for message in self._outbox.left() for each in message.calls}
        waiting, self._waiting = self._waiting, {}
        for number, answer in waiting.items():
            if not answer.done():
                answer.set_exception(_unanswered_error(cause, sent=number not in unsent))


def _unanswered_error(cause: SwarmnetError, *, sent: bool) -> SwarmnetError:
    """Return the error for a call that was still unanswered when the stream ended."""
    if isinstance(cause, PermissionDenied | Unauthenticated):
        return type(cause)(cause.message, hint=cause.hint)
    if not sent:
        return NotSent(cause.message, hint=cause.hint)
    return Lost(
        f"the connection to the manager broke during the call ({cause.message})",
        hint="The call may have taken effect. Check first, or repeat it with the same request id.",
    )
