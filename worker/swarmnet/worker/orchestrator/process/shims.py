"""Shims, as their worker sees them: started, found again, watched, and told to end.

A worker starts them as forks of an interpreter that it keeps, or each with one of its own.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import signal
import socket
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

import structlog

from swarmnet.host import libc
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.process.taskdir import Launch, TaskDirectory
from swarmnet.worker.orchestrator.shim.fork_server import LOCK_FD, READY_FD, SOCKET_FD
from swarmnet.worker.orchestrator.shim.taskfiles import FILES_FD

log = structlog.get_logger()
_TIMEOUT_S: Final = 10.0
"""A fork server that takes longer is stopped, or starved."""
_PID_BYTES: Final = 16
KILL_MARGIN_S: Final = 5.0
"""Time past the grace period after which a shim is killed together with its task."""


def find(directory: TaskDirectory) -> int:
    """A pidfd of the shim that holds the lock; -1 if it went away meanwhile."""
    if not directory.is_alive():
        return -1
    with suppress(ProcessLookupError):
        pidfd = libc.pidfd_open(directory.status().pid)
        if directory.is_alive():
            return pidfd
        os.close(pidfd)
    return -1


def tell(pidfd: int, number: signal.Signals) -> None:
    """Sends the signal. Does nothing if the pidfd is -1, or its process has ended."""
    with suppress(ProcessLookupError):
        if pidfd >= 0:
            libc.pidfd_send_signal(pidfd, number)


async def readable(descriptor: int) -> None:
    """Wait for input, the end of it, or, for a pidfd, the end of the process."""
    loop = asyncio.get_running_loop()
    seen = loop.create_future()
    loop.add_reader(descriptor, lambda: None if seen.done() else seen.set_result(None))
    try:
        await seen
    finally:
        loop.remove_reader(descriptor)


class Starter:
    """The first shim waits for an interpreter, which is there for all others then. For any thread."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._server: ForkServer | None = None
        self._closed = False

    def start(self, directory: TaskDirectory, launch: Launch, files: int) -> tuple[int, int]:
        """The shim's pid, and a descriptor that ends when its task runs or cannot.

        `files`: the memory file with secrets and configs, or -1.
        """
        directory.create(launch)
        command = [
            *program("swarmnet.worker.orchestrator.shim.shim"),
            str(directory.path),
            str(READY_FD),
            str(LOCK_FD),
        ]
        with ExitStack() as ours:
            lock = directory.lock()
            ours.callback(os.close, lock)
            trouble = os.open(directory.trouble, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            ours.callback(os.close, trouble)
            return self._fork(command, lock, trouble, files) or _spawn_shim(command, lock, trouble, files)

    def close(self) -> None:
        """Shims that were started go on."""
        with self._guard:
            self._closed = True
            if self._server is not None:
                self._server.end()
                self._server = None

    def _fork(self, command: Sequence[str], lock: int, trouble: int, files: int) -> tuple[int, int] | None:
        """None if there is no shim now: the fork server was killed, say."""
        line = b"".join(os.fsencode(word) + b"\0" for word in command)
        server = self._server_for(line)
        if server is None:
            return None
        started = server.fork(line, [lock, trouble, *([files] if files >= 0 else [])])
        if started is None:
            self._lose(server)
        return started

    def _server_for(self, line: bytes) -> ForkServer | None:
        with self._guard:
            if self._server is not None and self._server.room < len(line):
                self._server.end()
                self._server = None
            if self._server is None and not self._closed:
                self._server = ForkServer(len(line))
            return self._server

    def _lose(self, server: ForkServer) -> None:
        with self._guard:
            if self._server is server:
                self._server = None
                log.warning("a shim starts without the fork server, which ended", status=server.end())


class ForkServer:
    """The process of fork_server.py, for command lines of at most `room` bytes."""

    def __init__(self, room: int) -> None:
        self.room = room
        command = program("swarmnet.worker.orchestrator.shim.fork_server")
        padding = room - sum(len(os.fsencode(word)) + 1 for word in command) - 1
        self._guard = threading.Lock()
        self._status: int | None = None
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(_TIMEOUT_S)
        with theirs:
            self._pid = _spawn([*command, "." * padding], {SOCKET_FD: theirs.fileno()})

    def fork(self, line: bytes, descriptors: Sequence[int]) -> tuple[int, int] | None:
        """The shim's pid, and what ends once its task runs; None if there is no shim."""
        ready, done = os.pipe()
        with self._guard, suppress(OSError):  # it has ended, and `ready` ends now
            socket.send_fds(self._socket, [line], [done, *descriptors])
        os.close(done)
        answer = select.poll()
        answer.register(ready, select.POLLIN)
        if not answer.poll(_TIMEOUT_S * 1000):
            self.end()  # the shim may be there all the same: it answers, then
        if pid := os.read(ready, _PID_BYTES):
            return int(pid), ready
        os.close(ready)
        return None

    def end(self) -> int:
        """Its exit status."""
        with self._guard:
            if self._status is None:
                self._socket.close()
                os.kill(self._pid, signal.SIGKILL)
                self._status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
            return self._status


def _spawn_shim(command: Sequence[str], lock: int, trouble: int, files: int) -> tuple[int, int]:
    """A shim with an interpreter of its own."""
    ready, done = os.pipe()
    theirs = {1: trouble, 2: trouble, READY_FD: done, LOCK_FD: lock}
    if files >= 0:
        theirs[FILES_FD] = files
    try:
        return _spawn(command, theirs), ready
    except OSError:
        os.close(ready)
        raise
    finally:
        os.close(done)


def _spawn(command: Sequence[str], descriptors: Mapping[int, int]) -> int:
    """The pid of a program that has these descriptors, by their numbers there, and else /dev/null."""
    actions: list[tuple[int, ...] | tuple[int, int, str, int, int]] = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    with ExitStack() as copies:
        for number, own in descriptors.items():
            above = fcntl.fcntl(own, fcntl.F_DUPFD_CLOEXEC, SOCKET_FD + 1)  # where none of theirs replaces it
            copies.callback(os.close, above)
            actions.append((os.POSIX_SPAWN_DUP2, above, number))
        return libc.spawn(command, actions)
