"""A blocking client of the control API, for programs without an event loop.

    with BlockingClient(["10.0.0.1:2377", "10.0.0.2:2377"], Identity.in_folder(Path("operator"))) as swarm:
        config = swarm.GetConfig(GetRequest(ref="web"))

It has the same methods and the same failover as `Client`. Calls are not batched, so `Client` is faster for
many concurrent calls. gRPC is imported on the first call, because many CLI commands do not need it.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, cast

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.control import A, BidiStream, Control, Q, Rpc, Stream
from swarmnet.client.failures import (
    RpcFailure,
    TimedOut,
    check_request_size,
    manager_error,
    no_manager,
    translate_error,
    unreachable,
)
from swarmnet.client.nearest import first_reachable
from swarmnet.client.tries import TIMEOUT_S, Pages, RetryState, WatchCursor, requested_wait_s
from swarmnet.core.errors import Conflict, SwarmnetError, Unavailable

if TYPE_CHECKING:
    import grpc

    from swarmnet.client.managers import Identity

_CONNECT_S: Final = 2.0


class Dial(Protocol):
    """A strategy for connecting to managers and translating their gRPC errors."""

    def open(self) -> grpc.Channel:
        """Return a connected channel to a manager.

        Raise NotSent if the manager is unreachable; the next attempt uses another one.
        """

    def move_on(self) -> None:
        """Select the next manager, if there is one, for the next `open`."""

    def explain(self, error: grpc.RpcError) -> SwarmnetError:
        """Convert a gRPC error to the manager's own error, or to one that describes the transport failure."""


class BlockingClient(Control):
    """A blocking control API client that connects on its first call. Not thread-safe."""

    def __init__(
        self,
        managers: Sequence[str] = (),
        identity: Identity | None = None,
        timeout_s: float = TIMEOUT_S,
        *,
        dial: Dial | None = None,
        pause_after: Callable[[RetryState, SwarmnetError, float], float] = RetryState.pause_after,
    ) -> None:
        """Take the same arguments as `Client`.

        `dial` overrides how managers are reached, and `pause_after` overrides the retry policy.
        """
        self._dial = dial or _ByAddress(managers, identity)
        self._pause_after = pause_after
        self._timeout_s = timeout_s
        self._channel: grpc.Channel | None = None
        self.should_renew = False
        """True once a manager has asked this client to renew its certificate."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        """Call a unary RPC with retries and join its pages. See `RetryState` for the errors."""
        ends_at = time.monotonic() + (
            self._timeout_s + requested_wait_s(request) if timeout_s is None else timeout_s
        )
        if not rpc.in_pages:
            return rpc.answer.FromString(self._call_with_retries(RetryState(rpc, request, ends_at)))
        pages, whole = Pages(rpc, request), None
        while whole is None:
            try:
                whole = pages.take(self._call_with_retries(RetryState(rpc, pages.request, ends_at)))
                if timeout_s is None:  # the default timeout applies to each page
                    ends_at = time.monotonic() + self._timeout_s
            except Conflict as error:
                pages.begin_again(error)
        return whole

    def _call_with_retries(self, retry: RetryState) -> bytes:
        while True:
            try:
                return self._attempt(retry)
            except SwarmnetError as error:
                if isinstance(error, TimedOut):  # never retried, but the next call must avoid this manager
                    self.leave()
                pause_s = self._pause_after(retry, error, time.monotonic())
            self.leave()
            time.sleep(pause_s)

    def watch(self, *kinds: control.ObjectKind.ValueType, after: int = 0) -> Generator[control.WatchEvent]:
        """Yield changes to objects of the given kinds, like `Client.watch`."""
        cursor = WatchCursor(kinds, after, self._timeout_s, time.monotonic())
        while True:
            try:
                for event in self.Watch(cursor.request):
                    if cursor.advance(event, time.monotonic()):
                        yield event
                raise Unavailable("the manager ended the watch", hint="Watch again.")
            except SwarmnetError as error:
                pause_s = cursor.pause_after(error, time.monotonic())
            self.leave()
            time.sleep(pause_s)

    def stream(self, rpc: Stream[Q, A], request: Q) -> Generator[A]:
        """Call a server-streaming RPC on one manager and yield its responses, without retries."""
        return self._open_stream(rpc, "unary_stream", request)

    def talk(self, rpc: BidiStream[Q, A], requests: Iterable[Q]) -> Generator[A]:
        """Call a bidirectional streaming RPC on one manager and yield its responses, without retries."""
        return self._open_stream(rpc, "stream_stream", iter(requests))

    def _open_stream(
        self, rpc: Stream[Q, A] | BidiStream[Q, A], kind: str, requests: Q | Iterator[Q]
    ) -> Generator[A]:
        import grpc

        open_stream: Any = getattr(self.channel(), kind)(
            rpc.path,
            request_serializer=lambda each: each.SerializeToString(),
            response_deserializer=rpc.answer.FromString,
        )
        answers = open_stream(requests)
        try:
            yield from answers
        except grpc.RpcError as error:
            raise self._dial.explain(error) from None
        finally:
            answers.cancel()

    def _attempt(self, retry: RetryState) -> bytes:
        """Make one attempt at one manager and return the encoded response."""
        check_request_size(retry.request)
        channel = self.channel()
        import grpc

        call: Any = channel.unary_unary(retry.rpc.path)
        try:
            answer, done = call.with_call(retry.request, timeout=max(retry.ends_at - time.monotonic(), 0.0))
        except grpc.RpcError as error:
            raise self._dial.explain(error) from None
        if trailer := done.trailing_metadata():
            from swarmnet.core.status import RENEW  # imports google.rpc, so load it late

            self.should_renew |= any(key == RENEW for key, _ in trailer)
        return cast("bytes", answer)

    def channel(self) -> grpc.Channel:
        """Return the current channel, connecting if needed. Raise NotSent if the manager is unreachable."""
        if self._channel is None:
            self._channel = self._dial.open()
        return self._channel

    def leave(self) -> None:
        """Close the connection, so that the next call goes to the next manager."""
        self.close()
        self._dial.move_on()


class _ByAddress:
    """A `Dial` for a list of manager addresses, each host:port or unix:PATH."""

    def __init__(self, managers: Sequence[str], identity: Identity | None) -> None:
        if not managers:
            raise no_manager()
        self._addresses = deque(managers)
        self._identity = identity

    def open(self) -> grpc.Channel:
        from swarmnet.client.managers import blocking_channel

        if len(self._addresses) > 1 and not any(each.startswith("unix:") for each in self._addresses):
            found, _ = first_reachable(self._addresses)
            self._addresses.rotate(-self._addresses.index(found or self._addresses[0]))
        channel = blocking_channel(self._addresses[0], self._identity)
        if not _is_ready(channel):
            channel.close()
            raise unreachable(self._addresses[0])
        return channel

    def move_on(self) -> None:
        self._addresses.rotate(-1)

    def explain(self, error: grpc.RpcError) -> SwarmnetError:
        failure = cast("RpcFailure", error)  # every error of a call also implements grpc.Call
        if failure.code().name == "DEADLINE_EXCEEDED":
            return manager_error(failure) or TimedOut()
        return translate_error(failure)


def _is_ready(channel: grpc.Channel) -> bool:
    """Report whether the channel's first connection attempt succeeds within the timeout."""
    from queue import Empty, SimpleQueue

    import grpc

    states: SimpleQueue[grpc.ChannelConnectivity] = SimpleQueue()
    settled = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE)

    def note(state: grpc.ChannelConnectivity) -> None:
        if state in settled:
            states.put(state)

    channel.subscribe(note, try_to_connect=True)
    try:
        return states.get(timeout=_CONNECT_S) is grpc.ChannelConnectivity.READY
    except Empty:
        return False
    finally:
        channel.unsubscribe(note)  # otherwise gRPC's polling thread outlives the channel
