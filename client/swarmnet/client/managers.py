"""A client's connection to one of several managers."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import Final

import grpc
import grpc.aio

from swarmnet.client.channels import asyncio_channel, blocking_channel
from swarmnet.client.failures import no_manager, unreachable
from swarmnet.client.identity import Identity
from swarmnet.client.pipe import Pipe
from swarmnet.client.renewal import Renewer
from swarmnet.host.aio.reachability import probe_addresses

__all__ = ["Identity", "Managers", "blocking_channel"]

_CONNECT_TIMEOUT_S: Final = 2.0
_GRACE_TIMEOUT_S: Final = 10.0


class _Connection:
    """A channel with its pipeline. Streams keep the channel open after calls have moved to another."""

    def __init__(self, channel: grpc.aio.Channel, pipe: Pipe, identity: Identity | None) -> None:
        self.channel, self.pipe, self.identity = channel, pipe, identity
        self._streams = 0
        self._unused = asyncio.Event()

    @contextmanager
    def streaming(self) -> Iterator[None]:
        self._streams += 1
        try:
            yield
        finally:
            self._streams -= 1
            self._unused.set()

    async def close(self, grace_s: float) -> None:
        """Close the pipeline, and then the channel. With a grace period, wait for the streams to end."""
        try:
            await self.pipe.close(grace_s)
            while grace_s and self._streams:
                self._unused.clear()
                await self._unused.wait()
        finally:
            await self.channel.close()


class Managers:
    """A connection to one of several managers, with failover. Use it on one event loop only."""

    def __init__(
        self, addresses: Sequence[str], identity: Identity | None, renewer: Renewer | None = None
    ) -> None:
        """Set the managers' addresses: host:port, or unix:PATH for local root, who needs no `identity`.

        A `renewer` supplies the identity instead.
        """
        if not addresses:
            raise no_manager()
        self._addresses = tuple(addresses)
        self._identity, self._renewer = identity, renewer
        self._current = 0
        self._connection: _Connection | None = None
        self._connecting: asyncio.Task[_Connection] | None = None
        self._closing: set[asyncio.Task[None]] = set()

    async def pipe(self) -> Pipe:
        """Return the Pipeline RPC stream that all calls to the manager share, connecting if needed.

        Raise NotSent if the current manager is unreachable; the next attempt uses another one.
        """
        return (await self.connection()).pipe

    async def connection(self) -> _Connection:
        """Return the current connection, for streaming RPCs. Raise NotSent like `pipe`."""
        if self.open_pipe() is not None and self._connection is not None:
            return self._connection
        if self._connecting is None:
            self._connecting = asyncio.create_task(self._connect())
            self._connecting.add_done_callback(self._connected)
        return await asyncio.shield(self._connecting)

    async def channel(self) -> tuple[Pipe, grpc.aio.Channel]:
        """Return the shared stream and its channel. Raise NotSent like `pipe`."""
        connection = await self.connection()
        return connection.pipe, connection.channel

    def open_pipe(self) -> Pipe | None:
        """Return the shared stream if it is open, or None. Never connects."""
        if self._connection is not None and self._connection.pipe.ended is not None:
            self.leave(self._connection.pipe)
        if self._connection and self._renewer and self._connection.identity is not self._renewer.identity:
            self._close_later(self._connection, _GRACE_TIMEOUT_S)
            self._connection = None
        return self._connection.pipe if self._connection is not None else None

    def leave(self, pipe: Pipe) -> None:
        """Fail over from the stream `pipe` to the next manager, if any. Calls in flight and streams go on."""
        if self._connection is None or pipe is not self._connection.pipe:
            return
        if pipe.ended is not None or len(self._addresses) > 1:
            self._close_later(self._connection, _GRACE_TIMEOUT_S)
            self._connection = None
            self._select_next()

    async def close(self) -> None:
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait((self._connecting,))
        await asyncio.sleep(0)  # a task that is cancelled before its first step closes nothing
        for task in self._closing:
            task.cancel()
        if self._connection is not None:
            self._close_later(self._connection, 0.0)
            self._connection = None
        await asyncio.gather(*self._closing, return_exceptions=True)

    def _close_later(self, connection: _Connection, grace_s: float) -> None:
        closing = asyncio.create_task(connection.close(grace_s))
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    def _select_next(self) -> None:
        self._current = (self._current + 1) % len(self._addresses)

    async def _connect(self) -> _Connection:
        address = await self._next_reachable()
        identity = self._identity if self._renewer is None else self._renewer.reload()
        channel = asyncio_channel(address, identity)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await _wait_ready(channel)
        except TimeoutError:
            await channel.close()
            raise unreachable(address) from None
        except ConnectionError:
            await channel.close()
            raise await asyncio.to_thread(unreachable, address, identity) from None
        if self._renewer is None:
            return _Connection(channel, Pipe(channel), identity)
        self._renewer.start()
        return _Connection(channel, Pipe(channel, self._renewer.request), identity)

    async def _next_reachable(self) -> str:
        """Return the address of the next manager, trying hosts that do not respond last."""
        if len(self._addresses) == 1 or any(each.startswith("unix:") for each in self._addresses):
            return self._addresses[self._current]
        async with aclosing(
            probe_addresses(self._addresses[self._current :] + self._addresses[: self._current])
        ) as probes:
            address, _ = await anext(probes)
        self._current = self._addresses.index(address)
        return address

    def _connected(self, connecting: asyncio.Task[_Connection]) -> None:
        self._connecting = None
        if connecting.cancelled():
            return
        if connecting.exception() is None:
            self._connection = connecting.result()
        else:
            self._select_next()


async def _wait_ready(channel: grpc.aio.Channel) -> None:
    """Wait until the channel is connected. Raise ConnectionError if the first attempt fails."""
    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            raise ConnectionError
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)
