"""`Control.Pipeline`: many unary calls multiplexed over one stream.

gRPC's Python server adds three times a call's own cost to each unary call, and almost nothing to a batched
one. Each pipelined call runs as its own task, through the same interceptor and gateway as a unary call.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.limits import PIPELINE_ANSWER_BYTES, PIPELINE_CALL_BYTES, PIPELINE_CALLS
from swarmnet.core.status import encode
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.aio.deadlines import Deadlines
from swarmnet.host.aio.outbox import Outbox
from swarmnet.host.daemon.tracing import TRACEPARENT, TRACING
from swarmnet.manager.identity import Caller, current_caller, set_caller
from swarmnet.manager.server.admission import FORWARDED_CREDENTIAL, FORWARDED_NODE, FORWARDED_ROLE, RPCS, Rpc
from swarmnet.manager.server.forward import Gateway
from swarmnet.manager.server.interceptor import Interceptor
from swarmnet.manager.server.quotas import Release, nothing_to_release

_SERVICE: Final = control.DESCRIPTOR.services_by_name["Control"].full_name
PIPELINE: Final = f"/{_SERVICE}/Pipeline"
_CALLABLE: Final = {
    rpc.name: rpc
    for rpc in RPCS.values()
    if rpc.service == _SERVICE and not rpc.client_streams and not rpc.server_streams
}
_FLUSH_S: Final = 0.2
_BATCH: Final = 64
"""Calls started per event loop iteration, so that Raft can work on them while the next ones start."""
_LONGEST_METHOD: Final = 100
"""The limit on a method name, which errors quote."""
_STOPPING: Final = "this manager is stopping"

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Metadata: TypeAlias = tuple[tuple[str, str], ...]
Admitted: TypeAlias = dict[tuple[str, Metadata], Caller]
"""The admitted callers, by path and metadata. Only calls that arrived together share it."""


class Pipelines:
    """The open pipeline streams of all servers in this process."""

    def __init__(self) -> None:
        self._open: set[_Stream] = set()

    async def serve(self, stream: _Stream) -> None:
        self._open.add(stream)
        try:
            await stream.serve()
        finally:
            self._open.discard(stream)

    async def end(self, grace_s: float) -> None:
        """Drain all streams before the servers stop. Calls still running after `grace_s` get an error
        response.
        """
        await asyncio.gather(*(each.stop(grace_s) for each in self._open))


class PipelineHandler(grpc.GenericRpcHandler):
    """The gRPC handler of `Control.Pipeline` for one server."""

    def __init__(self, interceptor: Interceptor, gateway: Gateway, pipelines: Pipelines) -> None:
        self._interceptor = interceptor
        self._gateway = gateway
        self._pipelines = pipelines

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        if handler_call_details.method != PIPELINE:
            return None
        return grpc.stream_stream_rpc_method_handler(self._serve)

    async def _serve(self, requests: object, context: Context) -> None:
        await self._pipelines.serve(_Stream(self._interceptor, self._gateway, context))


class _Peer:
    """A connection's TLS details and peer address, read once for all calls on a stream."""

    def __init__(self, context: Context) -> None:
        self.auth: Mapping[str, Iterable[bytes]] = context.auth_context()
        self.name = context.peer()


class _Call:
    """One pipelined call, which also serves as its context for the interceptor and the gateway."""

    def __init__(self, peer: _Peer, call: control.PipelineCall, loop: asyncio.AbstractEventLoop) -> None:
        self.id = call.id
        self.rpc: Rpc | None = _CALLABLE.get(call.method)
        self.method = call.method[:_LONGEST_METHOD]
        self.request = call.request
        self.timeout_s = call.timeout_ms / 1e3 if call.timeout_ms else None
        self.overdue = False
        self.size_bytes = len(self.request)
        self.release: Release = nothing_to_release
        self._peer = peer
        self._loop = loop
        self._started = loop.time()
        self._metadata: Metadata = ()
        if call.HasField("forwarded"):
            forwarded = call.forwarded
            self._metadata = (
                (FORWARDED_NODE, forwarded.node_id),
                (FORWARDED_ROLE, forwarded.role),
                (FORWARDED_CREDENTIAL, forwarded.credential),
                (TRACEPARENT, forwarded.traceparent),
            )
            self.size_bytes += forwarded.ByteSize()

    @property
    def path(self) -> str:
        return f"/{_SERVICE}/{self.method}"

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self._peer.auth

    def peer(self) -> str:
        return self._peer.name

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def time_remaining(self) -> float | None:
        if self.timeout_s is None:
            return None
        return max(0.0, self._started + self.timeout_s - self._loop.time())


class _Stream:
    def __init__(self, interceptor: Interceptor, gateway: Gateway, context: Context) -> None:
        self._interceptor = interceptor
        self._gateway = gateway
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._peer = _Peer(context)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._unwritten = 0
        """The number of calls whose responses have not been written yet."""
        self._releases: deque[Release] = deque()
        """The quota release of each unwritten response, in the same order."""
        self._capacity_freed = asyncio.Event()
        self._deadlines = Deadlines(self._expire)
        self._outbox = Outbox(control.PipelineResponse)
        self._stop = asyncio.Event()
        self._grace_s = 0.0
        self._ended = asyncio.Event()

    async def stop(self, grace_s: float) -> None:
        """Stop the pipeline stream, giving running calls `grace_s` to finish, and wait until it ends."""
        self._grace_s = grace_s
        self._stop.set()
        await self._ended.wait()

    async def serve(self) -> None:
        """Serve calls until the client half-closes and all responses are written. Raise if
        the stream fails."""
        work, writer, stop = (
            asyncio.create_task(each) for each in (self._work(), self._write(), self._stop.wait())
        )
        try:
            await asyncio.wait((writer, stop), return_when=asyncio.FIRST_COMPLETED)
            if self._stop.is_set():
                work.cancel()
                await self._drain()
                await asyncio.wait((writer,), timeout=_FLUSH_S)
                raise Unavailable(_STOPPING, hint="Try another manager.")
            await writer
            await work
        finally:
            tasks = (work, writer, stop, *self._tasks.values())
            await cancel_and_wait(*tasks)
            self._release(len(self._releases))
            self._deadlines.close()
            self._ended.set()

    async def _drain(self) -> None:
        """Wait for the grace period, then cancel the calls still running, which return an error."""
        if self._tasks:
            await asyncio.wait(tuple(self._tasks.values()), timeout=self._grace_s)
        rest = tuple(self._tasks.values())
        for task in rest:
            task.cancel()
        if rest:
            await asyncio.wait(rest)
        self._outbox.close()

    async def _work(self) -> None:
        """Start the stream's calls until it ends or a message is invalid, then wait for them to finish."""
        invalid = None
        try:
            await self._read_calls()
        except InvalidArgument as error:
            invalid = error
        if self._tasks:
            await asyncio.wait(tuple(self._tasks.values()))
        self._outbox.close()
        if invalid is not None:
            raise invalid

    async def _read_calls(self) -> None:
        while (raw := await self._context.read()) is not grpc.aio.EOF:
            admitted: Admitted = {}
            for number, call in enumerate(_decoded(raw).calls, start=1):
                while self._unwritten >= PIPELINE_CALLS:
                    self._capacity_freed.clear()
                    await self._capacity_freed.wait()
                    admitted = {}
                self._begin(call, admitted)
                if number % _BATCH == 0:
                    await asyncio.sleep(0)

    def _begin(self, request: control.PipelineCall, admitted: Admitted) -> None:
        if request.id in self._tasks:
            raise InvalidArgument(
                f"a call with the id {request.id} is still in progress in this stream",
                hint="Give each call in a stream its own id.",
            )
        call = _Call(self._peer, request, self._loop)
        self._unwritten += 1
        self._tasks[call.id] = self._loop.create_task(self._run(call, admitted))

    async def _run(self, call: _Call, admitted: Admitted) -> None:
        if call.timeout_s is not None:
            self._deadlines.add(call, call.timeout_s)
        try:
            self._answer(call, response=await self._response(call, admitted))
        except asyncio.CancelledError:
            if (cancellation := self._cancellation_error(call)) is None:
                raise  # the client has disconnected
            self._answer(call, error=encode(self._interceptor.report_error(call.path, cancellation, call)))
        except Exception as error:
            self._answer(call, error=encode(self._interceptor.report_error(call.path, error, call)))
        finally:
            self._releases.append(call.release)
            del self._tasks[call.id]
            self._deadlines.discard(call)

    async def _response(self, call: _Call, admitted: Admitted) -> bytes:
        call.release = await self._interceptor.quotas.begin_call(current_caller(), call.size_bytes)
        if (rpc := call.rpc) is None:
            raise InvalidArgument(
                f"{call.path} is not a unary method",
                hint="A pipeline takes the unary calls of the control API.",
            )
        _check_size("a request", call.request, PIPELINE_CALL_BYTES, "Split it into smaller requests.")
        with TRACING.span(rpc.path[1:], call):
            key = rpc.path, call.invocation_metadata()
            # A call with a quota may have waited for long, so an earlier decision may be out of date.
            if (caller := admitted.get(key)) is None or call.release is not nothing_to_release:
                caller = admitted[key] = await self._interceptor.admit(rpc.path, call)
            set_caller(caller)
            response = await self._gateway.unary(rpc, call.request, call)
        _check_size("a response", response, PIPELINE_ANSWER_BYTES, "Request fewer objects, by name.")
        return response

    def _answer(self, call: _Call, *, response: bytes | None = None, error: bytes | None = None) -> None:
        size_bytes = len(response or b"") + len(error or b"")
        self._outbox.place(size_bytes).answers.add(id=call.id, response=response, error=error)

    def _expire(self, call: _Call) -> None:
        call.overdue = True
        self._tasks[call.id].cancel()

    def _cancellation_error(self, call: _Call) -> SwarmnetError | None:
        """Return the error for a cancelled call, or None if it was cancelled because
        the client disconnected."""
        reads = call.rpc is not None and call.rpc.reads
        unknown = "It may or may not have taken effect. Check first, or repeat it with the same request id."
        if call.overdue:
            return DeadlineExceeded(
                f"{call.path} did not end within {call.timeout_s:g} s",
                hint="Retry with a longer timeout." if reads else unknown,
            )
        if not self._stop.is_set():
            return None
        if reads:
            return Unavailable(_STOPPING, hint="Try another manager.")
        return OutcomeUnknown(f"{_STOPPING} before {call.path} ended", hint=unknown)

    async def _write(self) -> None:
        while (message := await self._outbox.take()) is not None:
            message.renew = self._interceptor.should_renew(current_caller(), self._context)
            await self._context.write(message.SerializeToString())
            self._unwritten -= len(message.answers)
            self._release(len(message.answers))
            self._capacity_freed.set()

    def _release(self, count: int) -> None:
        for _ in range(count):
            self._releases.popleft()()


def _decoded(raw: bytes) -> control.PipelineRequest:
    try:
        return control.PipelineRequest.FromString(raw)
    except DecodeError:
        raise InvalidArgument(
            "the message is not a valid PipelineRequest", hint="Use the stubs of this version's API."
        ) from None


def _check_size(what: str, encoded: bytes, limit: int, hint: str) -> None:
    if len(encoded) > limit:
        raise ResourceExhausted(f"{what} of {len(encoded)} bytes is above the limit of {limit}", hint=hint)
