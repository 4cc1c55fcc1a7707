"""The gRPC interceptor of all manager servers: authentication, authorization and error encoding."""

import asyncio
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, aclosing, suppress
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError, Message

from swarmnet.client.pipe import PIPELINE
from swarmnet.core.errors import Internal, SwarmnetError
from swarmnet.core.status import RENEW, Refusal, refusal_of
from swarmnet.host.daemon.tracing import TRACING
from swarmnet.manager.identity import Caller, UnlistedKey, current_caller, set_caller
from swarmnet.manager.server.admission import Admit, PeerContext
from swarmnet.manager.server.forward import is_from_leader
from swarmnet.manager.server.quotas import Quotas, Release, nothing_to_release
from swarmnet.manager.server.stream_context import StreamContext

log = structlog.get_logger()

Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any] | None"
Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Note: TypeAlias = Callable[[SwarmnetError, PeerContext], None]
Serving: TypeAlias = Callable[[str], AbstractContextManager[None]]
_INTERNAL: Final = Internal("internal error in the manager", hint="See the leader's log for the cause.")
_LAG_ATTEMPTS: Final = 35
_LAG_PAUSE_S: Final = 0.1
"""The total wait is a little longer than key_check.BEHIND_S."""
_FIRST_MESSAGE_TIMEOUT_S: Final = 1.0
"""How long to wait for a refused stream's first message before sending the refusal."""


class Interceptor(grpc.aio.ServerInterceptor):
    """Admits each call, sets its caller, and encodes errors as a gRPC status with details.

    Any exception other than SwarmnetError is a bug: it is logged, and the client gets no details. `refused`
    counts errors by reason. `note` is called with those raised here rather than by the leader. `should_renew`
    decides whether the response asks the caller to renew its certificate. `serving` wraps each stream, and
    raises once the stream must end.
    """

    def __init__(
        self,
        admit: Admit,
        refused: Counter[str] | None = None,
        should_renew: Callable[[Caller, PeerContext], bool] = lambda *_: False,
        *,
        note: Note,
        serving: Serving,
    ) -> None:
        self._admit = admit
        self.should_renew = should_renew
        self._refused: Counter[str] = Counter() if refused is None else refused
        self._note = note
        self._serving = serving
        self._guarded: dict[str, Handler] = {}
        self.quotas = Quotas()

    async def admit(self, path: str, peer: PeerContext) -> Caller:
        """Return the caller if it may call the rpc. Otherwise raise Unauthenticated or PermissionDenied.

        An unlisted key is retried briefly, because a follower lists a new key shortly after the leader.
        """
        for _ in range(_LAG_ATTEMPTS):
            try:
                return self._admit(path, peer)
            except UnlistedKey:
                await asyncio.sleep(_LAG_PAUSE_S)
        return self._admit(path, peer)

    def report_error(self, path: str, error: Exception, peer: PeerContext) -> SwarmnetError:
        """Count a call's error, or log it if it is a bug, and return the error to send to the caller."""
        if isinstance(error, SwarmnetError):
            self._refused[error.reason] += 1
            if not is_from_leader(error):
                self._note(error, peer)
            return error
        log.error("call failed", rpc=path, exc_info=error)
        return _INTERNAL

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        path = str(handler_call_details.method)
        if (guarded := self._guarded.get(path)) is None:
            handler = await continuation(handler_call_details)
            if handler is None:  # grpc answers UNIMPLEMENTED
                return None
            guarded = self._guarded[path] = self._guard(path, handler)
        return guarded

    def _guard(self, path: str, handler: grpc.RpcMethodHandler[Any, Any]) -> Handler:
        serializers = {
            "request_deserializer": handler.request_deserializer,
            "response_serializer": handler.response_serializer,
        }
        if handler.stream_stream is not None:
            streaming = self._wrap_stream(path, handler.stream_stream, client_streams=True)
            return grpc.stream_stream_rpc_method_handler(streaming, **serializers)
        if handler.unary_stream is not None:
            streaming = self._wrap_stream(path, handler.unary_stream)
            return grpc.unary_stream_rpc_method_handler(streaming, **serializers)
        if handler.stream_unary is not None:
            return grpc.stream_unary_rpc_method_handler(
                self._wrap_unary(path, handler.stream_unary), **serializers
            )
        return grpc.unary_unary_rpc_method_handler(self._wrap_unary(path, handler.unary_unary), **serializers)

    def _wrap_unary(self, path: str, method: Any) -> Any:
        async def call(request: Any, context: Context) -> Any:
            try:
                with TRACING.span(path[1:], context):
                    await self._admit_call(path, context)
                    _release_at_end(await self.quotas.begin_call(current_caller(), _size_of(request)))
                    return await method(request, context)
            except Exception as error:
                refusal = self._refusal(path, context, error)
            return await refuse(context, refusal)

        return call

    def _wrap_stream(self, path: str, method: Any, *, client_streams: bool = False) -> Any:
        async def call(request: Any, context: Context) -> None:
            stream, refusal = StreamContext(context), None
            try:
                await self._admit_stream(path, request, context, client_streams=client_streams)
                await self._write_responses(path, method(request, stream), stream)
            except Exception as error:
                refusal = self._refusal(path, context, error)
            await stream.may_end()
            if refusal is not None:
                await refuse(context, refusal)

        return call

    async def _write_responses(self, path: str, responses: Any, stream: StreamContext) -> None:
        if path == PIPELINE:
            # Each of its calls is authorized. Ending it would lose the responses to applied changes.
            await responses
            return
        with self._serving(path):  # also covers writes that block on a slow reader
            if inspect.isawaitable(responses):  # the handler writes to the context itself
                await responses
                return
            async with aclosing(responses):
                async for response in responses:
                    await stream.write(response)

    async def _admit_call(self, path: str, context: Context) -> None:
        caller = await self.admit(path, context)
        set_caller(caller)
        if self.should_renew(caller, context):
            context.set_trailing_metadata(((RENEW, "1"),))

    async def _admit_stream(self, path: str, request: Any, context: Context, *, client_streams: bool) -> None:
        try:
            await self._admit_call(path, context)
            _release_at_end(self.quotas.begin_stream(current_caller(), _size_of(request)))
        except SwarmnetError:
            if client_streams:
                await _read_first_message(context)
            raise

    def _refusal(self, path: str, context: Context, error: Exception) -> Refusal:
        if isinstance(error, (grpc.aio.AbortError, grpc.aio.InternalError)):  # or the caller has given up
            raise error
        return refusal_of(self.report_error(path, error, context))


def _size_of(request: Any) -> int:
    """Return the request's size in bytes, or 0 for a stream of requests."""
    if isinstance(request, bytes):
        return len(request)
    return request.ByteSize() if isinstance(request, Message) else 0


def _release_at_end(release: Release) -> None:
    """Release when gRPC's task for this call ends. That is after the answer is sent, which a caller can
    delay by not reading."""
    if release is not nothing_to_release and (task := asyncio.current_task()) is not None:
        task.add_done_callback(lambda _: release())


async def _read_first_message(context: Context) -> None:
    """Read a stream's first message before refusing it. If a call ends during a write, gRPC's Python client
    discards the status and reports an internal error.
    """
    with suppress(TimeoutError, DecodeError):
        async with asyncio.timeout(_FIRST_MESSAGE_TIMEOUT_S):
            await context.read()


async def refuse(context: Context, refusal: Refusal) -> None:
    """Abort the call with the refusal's status, message and trailers."""
    try:
        await context.abort(grpc.StatusCode[refusal.status], refusal.message, refusal.trailers)
    except grpc.aio.InternalError:  # the caller has disconnected, or the deadline has passed
        raise asyncio.CancelledError from None
