"""Any manager answers any client: what is the leader's to answer goes there, byte for byte.

A call waits a few seconds for a leader, so that a command given during an election just works. It is sent
again only when it surely was not executed: no connection to the leader, or the answer that it does not lead.
A leader that is lost in the middle of a call ends it with Unavailable: the client knows whether to repeat it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from swarmnet.api.v1 import control_pb2, dispatcher_pb2
from swarmnet.client.failures import Lost, NotSent
from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import (
    InvalidArgument,
    NoLeader,
    NotLeader,
    NotSupportedHere,
    PermissionDenied,
    SwarmnetError,
    SwarmScoped,
    Unauthenticated,
    Unavailable,
)
from swarmnet.core.status import error_in
from swarmnet.core.store.secrecy import redact
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.daemon.tracing import TRACEPARENT, TRACING
from swarmnet.manager.server.admission import FORWARDED_CREDENTIAL, FORWARDED_NODE, FORWARDED_ROLE, RPCS, Rpc
from swarmnet.manager.server.identity import Caller, CallerRole, current_caller

LEADER_WAIT_S: Final = 3.0
_BY_LEADER: Final = "the leader says so"
_PAUSE_S: Final = 0.02
_LOOKS_PER_S: Final = 2000
"""How often all calls that wait look for a leader together. The streams of a thousand workers would take the
time that the manager needs to elect one, or to begin as one."""
_CONNECT_S: Final = 0.1
"""After this time the gateway looks again who leads; connecting goes on meanwhile."""

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
CONTROL: Final = control_pb2.DESCRIPTOR.services_by_name["Control"].full_name
_SESSION: Final = f"/{dispatcher_pb2.DESCRIPTOR.services_by_name['Dispatcher'].full_name}/Session"


class CallContext(Protocol):
    """What a call with one request and one answer has of grpc's ServicerContext, or of a pipeline's call."""

    def invocation_metadata(self) -> Any: ...
    def time_remaining(self) -> float | None: ...


class Swarm(Protocol):
    """What the gateway needs of this manager's place in the swarm."""

    def servicer(self, service: str) -> object:
        """What answers the service's calls here. FailedPrecondition outside of a swarm."""

    def leads(self) -> bool: ...

    def leader_channel(self) -> grpc.aio.Channel | None:
        """The channel to the manager that leads, as far as this one knows; None if it knows of none."""

    def leader_pipe(self) -> Pipe:
        """The pipe over the leader's channel, once that is connected. NoLeader when it is closed
        meanwhile."""

    async def admit_leading(self, rpc: Rpc) -> None:
        """Called before this manager answers as the leader: the state is current then, and the caller is
        still of the swarm."""

    def check_known(self, caller: Caller, service: str) -> None:
        """Unauthenticated for a caller that is not of the swarm, by the state that is here. For calls that
        any manager answers by itself."""

    def serving(self, service: str) -> AbstractContextManager[None]:
        """Wraps a stream that comes in here: Unauthenticated once its caller is not of the swarm any more."""


class Gateway(grpc.GenericRpcHandler):
    """Answers the services that belong to the leader: here if this manager leads, else there."""

    def __init__(
        self, swarm: Callable[[], Swarm], services: frozenset[str], anywhere: frozenset[str] = frozenset()
    ) -> None:
        """`anywhere`: paths of rpcs that any manager answers by itself."""
        self._swarm = swarm
        self._services = services
        self._anywhere = anywhere
        self._pausing = 0

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        rpc = RPCS.get(str(handler_call_details.method))
        if rpc is None or rpc.service not in self._services:
            return None
        if not rpc.server_streams:
            return grpc.unary_unary_rpc_method_handler(partial(self.unary, rpc))
        stream = partial(self._stream, rpc)
        if rpc.client_streams:
            return grpc.stream_stream_rpc_method_handler(stream, response_serializer=_encoded)
        return grpc.unary_stream_rpc_method_handler(stream, response_serializer=_encoded)

    async def unary(self, rpc: Rpc, raw: bytes, context: CallContext) -> bytes:
        """Answer one request, encoded, with the encoded answer."""
        try:
            return await self._attempt(rpc, raw, context)
        except (NotLeader, NoLeader):
            if is_forwarded(context):
                raise
        deadline = asyncio.get_running_loop().time() + LEADER_WAIT_S
        while True:
            await self._pause()
            try:
                return await self._attempt(rpc, raw, context)
            except (NotLeader, NoLeader):
                if asyncio.get_running_loop().time() > deadline:
                    raise

    async def _attempt(self, rpc: Rpc, raw: bytes, context: CallContext) -> bytes:
        if (channel := await self._leader(rpc, context)) is not None:
            try:
                return await self._forwarded(rpc, channel, raw, context)
            except Unauthenticated:
                if self._swarm().leader_channel() is channel:
                    raise
                raise NoLeader from None  # the channel may have had the key that this manager just replaced
        behaviour = getattr(self._swarm().servicer(rpc.service), rpc.name)
        return _encoded(_shown(rpc, await behaviour(_decoded(rpc, raw), context)))

    async def _leader(self, rpc: Rpc, context: CallContext) -> grpc.aio.Channel | None:
        """The channel to the leader; None if this manager may answer. NoLeader, NotLeader: ask again in a
        moment."""
        swarm = self._swarm()
        if rpc.path in self._anywhere:
            return None
        if swarm.leads():
            await swarm.admit_leading(rpc)
            return None
        if is_forwarded(context):
            raise NotLeader("this manager does not lead", hint="Ask again: a new leader is being elected.")
        if (channel := swarm.leader_channel()) is None:
            raise NoLeader
        await _connected(channel)
        return channel

    async def _forwarded(
        self, rpc: Rpc, channel: grpc.aio.Channel, raw: bytes, context: CallContext
    ) -> bytes:
        if rpc.service == CONTROL:
            return await self._through_pipe(rpc, raw, context)
        multi: Any = channel.unary_unary(rpc.path)
        call = multi(raw, metadata=_metadata(), timeout=context.time_remaining())
        with _told_how_it_ends():
            return bytes(await call)

    async def _through_pipe(self, rpc: Rpc, raw: bytes, context: CallContext) -> bytes:
        pipe = self._swarm().leader_pipe()
        caller = current_caller()
        whom = control_pb2.PipelineCaller(
            node_id=caller.node_id,
            role=caller.role.value,
            traceparent=TRACING.here(),
            credential=_credential_of(caller),
        )
        try:
            return await pipe.call(rpc.name, raw, context.time_remaining(), whom)
        except NotSent:
            raise NoLeader from None
        except (Unauthenticated, PermissionDenied, SwarmScoped) as error:
            error.add_note(_BY_LEADER)
            raise
        except Lost:
            if not rpc.reads:
                raise
            raise NoLeader from None

    async def _stream(self, rpc: Rpc, request: Any, context: Context) -> AsyncGenerator[object, None]:
        channel = await self._patient_leader(rpc, context)
        if rpc.path == _SESSION and not is_forwarded(context):
            await context.send_initial_metadata(
                ()
            )  # the worker waits for its turn then, and does not come anew
        source = (
            self._served(rpc, request, context)
            if channel is None
            else self._piped(rpc, channel, request, context)
        )
        async with aclosing(source):
            async for response in source:
                yield response

    async def _patient_leader(self, rpc: Rpc, context: Context) -> grpc.aio.Channel | None:
        deadline = asyncio.get_running_loop().time() + LEADER_WAIT_S
        while True:
            try:
                return await self._leader(rpc, context)
            except (NotLeader, NoLeader):
                if is_forwarded(context) or asyncio.get_running_loop().time() > deadline:
                    raise
            await self._pause()

    async def _pause(self) -> None:
        self._pausing += 1
        try:
            await asyncio.sleep(min(max(_PAUSE_S, self._pausing / _LOOKS_PER_S), LEADER_WAIT_S))
        finally:
            self._pausing -= 1

    async def _served(self, rpc: Rpc, request: Any, context: Context) -> AsyncGenerator[object, None]:
        behaviour = getattr(self._swarm().servicer(rpc.service), rpc.name)
        decoded = _decoded_each(rpc, request) if rpc.client_streams else _decoded(rpc, request)
        async with aclosing(behaviour(decoded, context)) as responses:
            async for response in responses:
                yield _shown(rpc, response)

    async def _piped(
        self, rpc: Rpc, channel: grpc.aio.Channel, request: Any, context: Context
    ) -> AsyncGenerator[object, None]:
        multi: Any = channel.stream_stream if rpc.client_streams else channel.unary_stream
        call = preserve_status(multi(rpc.path)(None if rpc.client_streams else request, metadata=_metadata()))
        passing = asyncio.create_task(_pass_on(request, call)) if rpc.client_streams else None
        try:
            with _told_how_it_ends():
                await call.initial_metadata()
                await context.send_initial_metadata(())
                async for response in call:
                    yield response
        finally:
            call.cancel()
            if passing is not None:
                passing.cancel()


async def _pass_on(requests: AsyncIterator[bytes], call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
    """gRPC would do this itself, but it formats a traceback for each stream that breaks, and when a leader
    dies hundreds do."""
    try:
        async for each in requests:
            await call.write(each)
        await call.done_writing()
    except (grpc.aio.AioRpcError, asyncio.InvalidStateError):  # its answers say how the call has ended
        pass
    except (Exception, asyncio.CancelledError):  # the caller has gone
        call.cancel()


async def _connected(channel: grpc.aio.Channel) -> None:
    """Waits until the channel is connected. NoLeader when that takes long."""
    try:
        if channel.get_state() is not grpc.ChannelConnectivity.READY:
            async with asyncio.timeout(_CONNECT_S):
                await channel.channel_ready()
    except (TimeoutError, grpc.aio.UsageError):  # the latter: closed meanwhile, since it leads no more
        raise NoLeader from None


def is_from_leader(error: SwarmnetError) -> bool:
    """Whether the leader refused, which a call was forwarded to, and not this manager."""
    return _BY_LEADER in getattr(error, "__notes__", ())


def is_forwarded(context: CallContext) -> bool:
    return any(key == FORWARDED_ROLE for key, _ in context.invocation_metadata() or ())


def _metadata() -> tuple[tuple[str, str], ...]:
    caller = current_caller()
    return (
        (FORWARDED_NODE, caller.node_id),
        (FORWARDED_ROLE, caller.role.value),
        (FORWARDED_CREDENTIAL, _credential_of(caller)),
        (TRACEPARENT, TRACING.here()),
    )


def _credential_of(caller: Caller) -> str:
    return caller.credential.encode() if caller.credential is not None else ""


@contextmanager
def _told_how_it_ends() -> Iterator[None]:
    """Wraps a call to the leader: raises what the leader said, or that the connection to it was lost.

    When another manager leads, the channel to the old one is closed, which cancels the calls under way. Let
    out, that would look as if the caller had gone: gRPC would never tell it that its call is over.
    """
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise _said_by_leader(error) from error
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise _lost("another one leads") from None


def _said_by_leader(error: grpc.aio.AioRpcError) -> SwarmnetError:
    """The leader's own words, or that it went away in the middle."""
    if (refusal := error_in(error.trailing_metadata())) is not None:
        refusal.add_note(_BY_LEADER)
        return refusal
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return NotSupportedHere(
            "the leading manager runs an older release, which cannot do this", hint="Upgrade it."
        )
    return _lost(error.code().name)


def _lost(why: str) -> Unavailable:
    return Unavailable(
        f"the connection to the leading manager broke during the call ({why})",
        hint="It may or may not have taken effect. Look first, or repeat it with the same request id.",
    )


def _decoded(rpc: Rpc, raw: bytes) -> Message:
    try:
        return rpc.request.FromString(raw)
    except DecodeError:
        raise InvalidArgument(
            f"the request is no {rpc.request.DESCRIPTOR.full_name}",
            hint="Use the stubs of this version's API.",
        ) from None


async def _decoded_each(rpc: Rpc, requests: AsyncIterator[bytes]) -> AsyncIterator[Message]:
    async for raw in requests:
        yield _decoded(rpc, raw)


def _shown(rpc: Rpc, response: Any) -> Any:
    """What the caller may see of an answer: who only reads gets no value that the .proto marks."""
    if current_caller().role is not CallerRole.READER:
        return response
    return redact(rpc.answer.FromString(response) if isinstance(response, bytes) else response)


def _encoded(response: Any) -> bytes:
    return response if isinstance(response, bytes) else bytes(response.SerializeToString())
