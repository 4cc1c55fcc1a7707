"""From a lab with a kernel of its own to browsers on the machine: its connections, over one console.

A line of text each, so that whoever comes in the middle of one is right again at the next:

    listen PORT WORD      the lab: take connections at this port of the machine's loopback
    at PORT WORD          the machine: done
    refused WORD REASON   the machine: that port is not to be had
    new N                 the machine: somebody has connected
    N DATA                both: more of connection N, in base64; without DATA it has ended
"""

from __future__ import annotations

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

from swarmnet.cli.lab.outside import outside
from swarmnet.core.errors import FailedPrecondition

CONSOLE: Final = 3
"""The number of the console, of which the lab has /dev/tty3."""
_LOOPBACK: Final = "127.0.0.1"
_PIECE_BYTES: Final = 3000
_TIMEOUT_S: Final = 5.0
"""How long a browser may take nothing, before its connection is given up: the others wait behind it."""


class _Connections:
    """The connections of one side, by number. `write` takes whole lines."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write
        self._writing = Lock()
        self._sockets: dict[int, socket.socket] = {}

    def say(self, *words: object) -> None:
        with self._writing:
            self._write(" ".join(map(str, words)).encode() + b"\n")

    def add(self, number: int, connection: socket.socket, *, new: bool = False) -> None:
        """`new`: the other side is told, once its answer finds the connection here."""
        connection.settimeout(_TIMEOUT_S)
        self._sockets[number] = connection
        if new:
            with suppress(OSError):  # it has ended, which its reader sees
                self.say("new", number)
        Thread(target=self._carry, args=(number, connection), daemon=True).start()

    def _carry(self, number: int, connection: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with suppress(TimeoutError):
                    if not (data := connection.recv(_PIECE_BYTES)):
                        break
                    self.say(number, b64encode(data).decode())
        with connection, suppress(OSError):  # the other side may have ended first
            if self._sockets.pop(number, None):
                self.say(number)

    def take(self, number: int, data: bytes) -> None:
        """What the other side has of a connection. One that is not known has ended here."""
        if (connection := self._sockets.get(number)) is None:
            return
        try:
            connection.sendall(data)
        except OSError:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # `_carry` tells the other side
        if not data:
            self.end(number)

    def end(self, number: int) -> None:
        if connection := self._sockets.pop(number, None):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # which `_carry` sees

    def end_all(self) -> None:
        for number in list(self._sockets):
            self.end(number)


class Machine:
    """The machine's side. It listens when the lab asks, at one port."""

    def __init__(self, console: socket.socket) -> None:
        self._console = console
        self._connections = _Connections(console.sendall)
        self._listener: socket.socket | None = None
        self._last = 0

    def run(self) -> None:
        """Returns when the lab has ended."""
        with suppress(OSError), self._console.makefile("rb") as lines:
            for line in lines:
                match line.decode(errors="replace").split():
                    case ["listen", port, word] if port.isdecimal():
                        self._listen(int(port), word)
                    case [number, *data] if number.isdecimal():
                        with suppress(ValueError):
                            self._connections.take(int(number), b64decode("".join(data)))
        self._stop()

    def _stop(self) -> None:
        if self._listener is not None:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
        self._connections.end_all()

    def _listen(self, port: int, word: str) -> None:
        self._stop()  # whoever asked before has ended
        try:
            self._listener = socket.create_server((_LOOPBACK, port))
        except (OSError, OverflowError) as error:
            self._connections.say("refused", word, getattr(error, "strerror", None) or error)
            return
        self._connections.say("at", self._listener.getsockname()[1], word)
        Thread(target=self._accept, args=(self._listener,), daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                self._last += 1
                self._connections.add(self._last, connection, new=True)


def publish(port: int, wanted: int, console: Path = Path(f"/dev/tty{CONSOLE}")) -> int:
    """In the lab: whoever connects to the result, a port of the machine's loopback, reaches `port` here while
    this process runs. `wanted`: that port, or 0 for any. FailedPrecondition if it is not to be had."""
    lines = open(os.open(console, os.O_RDWR | os.O_NOCTTY), "rb")  # noqa: SIM115  as long as the process runs
    tty.setraw(lines.fileno())
    connections = _Connections(partial(_write, lines.fileno()))
    try:
        taken = _ask(lines, connections, wanted)
    except FailedPrecondition:
        lines.close()
        raise
    Thread(target=_hand_on, args=(lines, connections, port), daemon=True).start()
    return taken


def _ask(lines: BinaryIO, connections: _Connections, wanted: int) -> int:
    word = secrets.token_hex(8)
    connections.say()  # ends the line of a process that was killed
    connections.say("listen", wanted, word)
    if select.select([lines], (), (), _TIMEOUT_S)[0]:
        for line in lines:  # also what was meant for an earlier process
            match line.decode(errors="replace").split():
                case ["at", taken, told] if told == word:
                    return int(taken)
                case ["refused", told, *why] if told == word:
                    raise FailedPrecondition(
                        f"cannot listen at {_LOOPBACK}:{wanted} of the machine: {' '.join(why)}",
                        hint="Give another port, or any that is free: --port 0.",
                    )
    raise FailedPrecondition("the machine that this lab runs on does not answer")


def _write(descriptor: int, line: bytes) -> None:
    while line:
        line = line[os.write(descriptor, line) :]


def _hand_on(lines: BinaryIO, connections: _Connections, port: int) -> None:
    """Until the machine has ended."""
    with lines:
        with suppress(OSError):
            for line in lines:
                match line.decode().split():
                    case ["new", number]:
                        _connect(connections, int(number), port)
                    case [number, *data]:
                        connections.take(int(number), b64decode("".join(data)))
        connections.end_all()


def _connect(connections: _Connections, number: int, port: int) -> None:
    """What the server does not take ends for that browser alone."""
    try:
        with outside():
            connection = socket.create_connection((_LOOPBACK, port))
    except OSError:
        connections.say(number)
    else:
        connections.add(number, connection)
