"""TCP port forwarding from the real machine into a lab with its own kernel, multiplexed over one console.

The protocol is line-based, so a reader that starts mid-message resynchronizes at the next line:

    listen PORT NONCE      lab to machine: listen on this loopback port
    at PORT NONCE          machine to lab: listening
    refused NONCE REASON   machine to lab: the port is unavailable
    new N                  machine to lab: a client has connected
    N DATA                 both ways: base64 data of connection N; without DATA, the connection is closed
"""

import os
import secrets
import select
import socket
import tty
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Lock, Thread
from typing import BinaryIO, Final

from swarmnet.cli.lab.outside import GUEST_DEVICES, outside
from swarmnet.core.errors import FailedPrecondition

_LOOPBACK: Final = "127.0.0.1"
_PIECE_BYTES: Final = 3000
_TIMEOUT_S: Final = 5.0
"""Write timeout after which a client's connection is closed, because a blocked write delays all others."""


class _Connections:
    """One side's forwarded connections, by number. `write` sends a complete line to the other side."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write
        self._writing = Lock()
        self._sockets: dict[int, socket.socket] = {}

    def send_line(self, *words: object) -> None:
        with self._writing:
            self._write(" ".join(map(str, words)).encode() + b"\n")

    def add(self, number: int, connection: socket.socket, *, new: bool = False) -> None:
        """Start forwarding from a connection. With `new`, also announce it to the other side."""
        connection.settimeout(_TIMEOUT_S)
        self._sockets[number] = connection
        if new:
            with suppress(OSError):  # the console is closed, which its reader detects
                self.send_line("new", number)
        Thread(target=self._forward, args=(number, connection), daemon=True).start()

    def _forward(self, number: int, connection: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with suppress(TimeoutError):
                    if not (data := connection.recv(_PIECE_BYTES)):
                        break
                    self.send_line(number, b64encode(data).decode())
        with connection, suppress(OSError):  # the other side may have closed first
            if self._sockets.pop(number, None):
                self.send_line(number)

    def deliver(self, number: int, data: bytes) -> None:
        """Write data from the other side to a connection, or close it if `data` is empty. Ignore unknown
        ones.
        """
        if (connection := self._sockets.get(number)) is None:
            return
        try:
            connection.sendall(data)
        except OSError:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # `_forward` notifies the other side
        if not data:
            self.end(number)

    def end(self, number: int) -> None:
        if connection := self._sockets.pop(number, None):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # wakes up `_forward`

    def end_all(self) -> None:
        for number in list(self._sockets):
            self.end(number)


class Machine:
    """The real machine's end of the forwarder. It listens on one port at a time, as the lab requests."""

    def __init__(self, console: socket.socket) -> None:
        self._console = console
        self._connections = _Connections(console.sendall)
        self._listener: socket.socket | None = None
        self._last = 0

    def run(self) -> None:
        """Forward connections until the console is closed."""
        with suppress(OSError), self._console.makefile("rb") as lines:
            for line in lines:
                match line.decode(errors="replace").split():
                    case ["listen", port, nonce] if port.isdecimal():
                        self._listen(int(port), nonce)
                    case [number, *data] if number.isdecimal():
                        with suppress(ValueError):
                            self._connections.deliver(int(number), b64decode("".join(data)))
        self._stop()

    def _stop(self) -> None:
        if self._listener is not None:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
        self._connections.end_all()

    def _listen(self, port: int, nonce: str) -> None:
        self._stop()  # the previous requester has exited
        try:
            self._listener = socket.create_server((_LOOPBACK, port))
        except (OSError, OverflowError) as error:
            self._connections.send_line("refused", nonce, getattr(error, "strerror", None) or error)
            return
        self._connections.send_line("at", self._listener.getsockname()[1], nonce)
        Thread(target=self._accept, args=(self._listener,), daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                self._last += 1
                self._connections.add(self._last, connection, new=True)


def publish(port: int, wanted: int, console: Path = GUEST_DEVICES / "ports") -> int:
    """Forward a loopback port of the real machine to `port` in the lab, and return the machine's port.

    `wanted` is the port to use, or 0 for any. Forwarding lasts until this process exits. Raise
    FailedPrecondition if the port is unavailable.
    """
    try:
        lines = open(os.open(console, os.O_RDWR | os.O_NOCTTY), "rb")  # noqa: SIM115  stays open until exit
    except OSError as error:
        raise FailedPrecondition(
            f"cannot forward a port out of the lab: {error.strerror}",
            hint="Run the command as root, and end any other dashboard in this lab.",
        ) from None
    if lines.isatty():
        tty.setraw(lines.fileno())
    connections = _Connections(partial(_write, lines.fileno()))
    try:
        taken = _request_port(lines, connections, wanted)
    except FailedPrecondition:
        lines.close()
        raise
    Thread(target=_serve, args=(lines, connections, port), daemon=True).start()
    return taken


def _request_port(lines: BinaryIO, connections: _Connections, wanted: int) -> int:
    nonce = secrets.token_hex(8)
    connections.send_line()  # terminate a partial line left by a killed process
    connections.send_line("listen", wanted, nonce)
    if select.select([lines], (), (), _TIMEOUT_S)[0]:
        for line in lines:  # may include replies to an earlier process
            match line.decode(errors="replace").split():
                case ["at", taken, echoed] if echoed == nonce:
                    return int(taken)
                case ["refused", echoed, *why] if echoed == nonce:
                    raise FailedPrecondition(
                        f"cannot listen on {_LOOPBACK}:{wanted} outside the lab: {' '.join(why)}",
                        hint="Choose another port, or use --port 0 to pick a free one.",
                    )
    raise FailedPrecondition("the port forwarder outside the lab does not respond")


def _write(descriptor: int, line: bytes) -> None:
    while line:
        line = line[os.write(descriptor, line) :]


def _serve(lines: BinaryIO, connections: _Connections, port: int) -> None:
    """Relay connections forwarded into the lab to the local `port`, until the console `lines` closes."""
    with lines:
        with suppress(OSError):
            for line in lines:
                match line.decode().split():
                    case ["new", number]:
                        _connect(connections, int(number), port)
                    case [number, *data]:
                        connections.deliver(int(number), b64decode("".join(data)))
        connections.end_all()


def _connect(connections: _Connections, number: int, port: int) -> None:
    """Connect to the local server for forwarded connection `number`, or close it if that fails."""
    try:
        with outside():
            connection = socket.create_connection((_LOOPBACK, port))
    except OSError:
        connections.send_line(number)
    else:
        connections.add(number, connection)
