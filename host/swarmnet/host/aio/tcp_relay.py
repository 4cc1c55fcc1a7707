"""One end of a forwarded TCP connection: relays between a socket and a stream of `Segment` messages.

The two ends do their own flow control. Each can therefore always read its stream and see it end, and the
managers between them hold at most one window, however far gRPC's windows grow.
"""

import asyncio
import os
import socket
import struct
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias

from swarmnet.api.v1.execution_pb2 import Segment
from swarmnet.core.limits import FORWARD_WINDOW_BYTES
from swarmnet.host.aio.cancellation import cancel_and_wait

Send: TypeAlias = Callable[[Segment], Awaitable[None]]
_CHUNK_BYTES: Final = FORWARD_WINDOW_BYTES // 4
_RESET_DELAY_S: Final = 1.0
"""How long a reset may wait behind data that the other end has no room for."""


def reset_on_close(sock: socket.socket, *, enabled: bool = True) -> None:
    """Make the kernel reset the connection when the socket closes, even if this process is killed."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, 0))


async def _free_on_error(direction: Callable[[], Awaitable[None]]) -> None:
    """Run a direction, and keep its data out of tracebacks, which workers rarely collect."""
    try:
        await direction()
    except BaseException as error:
        traceback.clear_frames(error.__traceback__)
        raise


class TcpRelay:
    """Relays a connected, non-blocking socket. Closing that resets it, unless `run` has returned."""

    def __init__(self, sock: socket.socket, send: Send) -> None:
        reset_on_close(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock, self._send = sock, send
        self._loop = asyncio.get_running_loop()
        self._credit = 0
        self._pending = bytearray()
        self._peer_ended = self._is_shut_down = False
        self._credited, self._received = asyncio.Event(), asyncio.Event()
        self._overrun: asyncio.Future[None] = self._loop.create_future()

    def take(self, segment: Segment) -> None:
        """Accept a message from the other end."""
        data = segment.data
        if self._overrun.done():
            return
        if max(len(self._pending) + len(data), self._credit + segment.credit) > FORWARD_WINDOW_BYTES:
            self._overrun.set_exception(ConnectionAbortedError("the other end exceeded the window"))
        elif segment.credit:
            self._credit += segment.credit
            self._credited.set()
        else:
            self._pending += data
            self._peer_ended |= segment.end
            self._received.set()

    async def run(self) -> None:
        """Relay until both directions have ended and are delivered. Raise OSError after a reset."""
        await self._send(Segment(credit=FORWARD_WINDOW_BYTES))
        directions = [asyncio.create_task(_free_on_error(each)) for each in (self._read, self._write)]
        outcomes = asyncio.gather(*directions), self._overrun
        try:
            done, _ = await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            await cancel_and_wait(*directions, *outcomes)
            self._pending.clear()  # an error's traceback may keep this object for a long time
        reset_on_close(self._sock, enabled=False)

    async def _read(self) -> None:
        await self._wait_for_credit(1)
        while data := await self._loop.sock_recv(self._sock, min(self._credit, _CHUNK_BYTES)):
            self._credit -= len(data)
            await self._send(Segment(data=data))
            await self._wait_for_credit(1)
        self._check_not_reset()  # once a write has reported the reset, a read reports a normal end
        await self._send(Segment(end=True))
        await self._wait_for_credit(FORWARD_WINDOW_BYTES)

    async def _write(self) -> None:
        written = 0
        while not self._is_shut_down:
            if not self._pending and not self._peer_ended:
                self._received.clear()
                await self._received.wait()
            data = self._pending[:_CHUNK_BYTES]
            del self._pending[:_CHUNK_BYTES]
            is_last = self._peer_ended and not self._pending
            try:
                await self._loop.sock_sendall(self._sock, data)
                if is_last:
                    self._sock.shutdown(socket.SHUT_WR)
                    self._is_shut_down = True
            except OSError:
                await asyncio.sleep(_RESET_DELAY_S)  # lets `_read` pass on a last message, such as an error
                raise
            written += len(data)
            if written >= _CHUNK_BYTES or (written and is_last):
                await self._send(Segment(credit=written))
                written = 0

    async def _wait_for_credit(self, wanted: int) -> None:
        while self._credit < wanted:
            self._credited.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RESET_DELAY_S):
                    await self._credited.wait()
            if not self._credited.is_set():
                self._check_not_reset()

    def _check_not_reset(self) -> None:
        if number := self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(number, os.strerror(number))
        if not self._is_shut_down:  # only a reset can have closed it
            try:
                self._sock.getpeername()
            except OSError:
                raise ConnectionResetError("Connection reset by peer") from None
