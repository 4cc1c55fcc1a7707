"""An event loop that keeps gRPC from stalling under load.

gRPC's poller thread queues each event and writes one byte to a socket pair. The reader on the event loop
drains the whole queue but reads only one byte. On a busy loop the unread bytes fill the socket (about 280
bytes), which blocks the poller and with it every connection of the process, until the loop has run some 200
more iterations. (grpcio 1.85)
"""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol, TypeVarTuple

Ts = TypeVarTuple("Ts")

_READER: Final = "_handle_events"
_MAX_BYTES: Final = 65536


class HasFileno(Protocol):
    def fileno(self) -> int: ...


class GrpcLoop(asyncio.SelectorEventLoop):
    """An asyncio event loop that drains gRPC's wake-up socket, so that gRPC does not stall under load."""

    def add_reader(self, fd: int | HasFileno, callback: Callable[[*Ts], Any], *args: *Ts) -> None:
        super().add_reader(fd, wrap_grpc_reader(fd, callback), *args)


def wrap_grpc_reader(fd: int | HasFileno, callback: Callable[[*Ts], Any]) -> Callable[[*Ts], Any]:
    """Wrap gRPC's reader callback so that it drains the wake-up socket. Return other callbacks unchanged."""
    if not isinstance(fd, socket.socket) or not _is_grpc_reader(callback):
        return callback
    read = fd

    def drain_and_call(*args: *Ts) -> None:
        """Discard all pending wake-up bytes but one, then call gRPC's reader, which reads that one."""
        if more := len(read.recv(_MAX_BYTES, socket.MSG_PEEK)) - 1:
            read.recv(more)
        callback(*args)

    return drain_and_call


def _is_grpc_reader(callback: Callable[..., Any]) -> bool:
    return isinstance(callback, partial) and getattr(callback.func, "__name__", "") == _READER
