"""ESP in UDP (RFC 3948): the socket out of whose port the kernel takes ESP packets.

Nobody reads from it: the kernel only needs it to exist. So a process that does nothing else holds it, and
traffic outlives the worker, whatever runs its tasks. That process waits for a byte from a pipe named by the
address; who opens the pipe for writing learns whether it is there.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.host.system import libc
from swarmnet.worker.network.netlink.netlink import family_of

_UDP_ENCAP: Final = 100
_ESP_IN_UDP: Final = 2
"""linux/udp.h."""
_SMALLEST: Final = 0
"""Receive buffer, which the kernel rounds up: what is not ESP (keepalives, junk) is for nobody."""
_HOLD: Final = "import os; os.chdir('/'); os.read(0, 1); os.close(1)"
_END_MS: Final = 2_000
"""A holder that somebody stopped has not ended by then. Another one of ours can have the port even so."""


class Encapsulation:
    """At most one socket, at this node's data-path address. `folder` has the pipe of its holder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._child = 0

    def open(self, address: str) -> None:
        """Opens the socket in the calling thread's namespace; open at that address already, it stays. OSError
        if it cannot be opened.

        The port may still have a socket of ours that is about to close, but nobody else's.
        """
        pipe = self._folder / address
        if _is_held(pipe):
            return
        self.close()
        with _encapsulating(address) as receiver:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.mkfifo(pipe, 0o600)
            self._child = _spawn_holder(pipe, receiver, address)

    def close(self) -> None:
        """Closes the socket, also one that an earlier worker opened. The port is free then."""
        for pipe in self._folder.iterdir() if self._folder.exists() else ():
            with suppress(OSError):  # nobody holds it
                _end_holder(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
            pipe.unlink()
        if self._child:
            os.kill(self._child, signal.SIGKILL)  # whatever became of its pipe
            os.waitpid(self._child, 0)
            self._child = 0


def _encapsulating(address: str) -> socket.socket:
    receiver = socket.socket(family_of(address), socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    try:
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SMALLEST)
        receiver.setsockopt(socket.IPPROTO_UDP, _UDP_ENCAP, _ESP_IN_UDP)
        receiver.bind((address, ESP_IN_UDP_PORT))
    except OSError as error:
        receiver.close()
        where = f"UDP port {ESP_IN_UDP_PORT} of {address}"
        raise OSError(error.errno, f"{where}: {error.strerror}") from error
    return receiver


def _is_held(pipe: Path) -> bool:
    try:
        os.close(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
    except OSError:  # there is no pipe, or nobody at its other end
        return False
    return True


def _end_holder(writing: int) -> None:
    """Tell it by its pipe, and wait until nobody is at the other end."""
    with open(writing, "wb", buffering=0) as pipe:
        pipe.write(b".")
        ended = select.poll()
        ended.register(pipe, 0)
        ended.poll(_END_MS)


def _spawn_holder(pipe: Path, made: socket.socket, address: str) -> int:
    """Starts the process that holds the socket, and returns its pid. It has the pipe and the socket before
    this returns. It reads and writes the pipe, so that the pipe does not end when others close it."""
    command = [sys.executable, "-I", "-S", "-c", _HOLD, f"holds ESP in UDP at {address}"]
    actions = [
        (os.POSIX_SPAWN_DUP2, made.fileno(), 1),
        (os.POSIX_SPAWN_OPEN, 0, str(pipe), os.O_RDWR, 0),
        (os.POSIX_SPAWN_OPEN, 2, "/dev/null", os.O_WRONLY, 0),
    ]
    return libc.spawn(command, actions)
