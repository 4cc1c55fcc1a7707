"""The worker's side of shims: starting, finding, watching and signalling them.

A shim is forked from the fork server if possible, and otherwise gets its own interpreter.
"""

import asyncio
import fcntl
import os
import select
import signal
import socket
import termios
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

import structlog

from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.process import shim_processes
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.process.taskdir import Launch, Status, TaskDirectory
from swarmnet.worker.orchestrator.shim.fork_server import LOCK_FD, READY_FD, SOCKET_FD
from swarmnet.worker.orchestrator.shim.supervision import RELAYS
from swarmnet.worker.orchestrator.shim.task_mounts import FILES_FD

log = structlog.get_logger()
_TIMEOUT_S: Final = 10.0
"""How long to wait for the fork server before assuming that it is stopped or starved."""
_PID_BYTES: Final = 16
KILL_TIMEOUT_S: Final = 5.0
"""Time past the grace period after which a shim is killed together with its task."""


def open_pidfd(directory: TaskDirectory) -> int:
    """Return a pidfd for the task's shim, or -1 if the shim has exited."""
    if not directory.is_alive():
        return -1
    with suppress(ProcessLookupError):
        pidfd = libc.pidfd_open(directory.status().pid)
        if directory.is_alive():
            return pidfd
        os.close(pidfd)
    return -1


def open_keeper(status: Status) -> int:
    """Return a pidfd for the task's keeper, or -1 if its shim has none."""
    with suppress(ProcessLookupError):
        if status.init:
            pidfd = libc.pidfd_open(status.init)
            if shim_processes.parent_of(status.init) == status.pid:
                return pidfd
            os.close(pidfd)
    return -1


def send_signal(pidfd: int, number: signal.Signals) -> None:
    """Send a signal through a pidfd. Do nothing if the pidfd is -1 or its process has exited."""
    with suppress(ProcessLookupError):
        if pidfd >= 0:
            libc.pidfd_send_signal(pidfd, number)


def signal_task(directory: TaskDirectory, number: int) -> bool:
    """Send a signal to a task's pid 1 through its keeper. Return False if it has no keeper."""
    if not (keeper := directory.status().init):
        return False
    with suppress(ProcessLookupError):
        pidfd = libc.pidfd_open(keeper)
        try:
            if directory.is_alive():  # otherwise another process may have the pid
                libc.pidfd_send_signal(pidfd, RELAYS[number])
                return True
        finally:
            os.close(pidfd)
    return False


async def readable(*descriptors: int) -> None:
    """Wait until any descriptor has data or reaches EOF, or until a pidfd's process exits."""
    loop = asyncio.get_running_loop()
    ready = loop.create_future()
    try:
        for each in descriptors:
            loop.add_reader(each, lambda: None if ready.done() else ready.set_result(None))
        await ready
    finally:
        for each in descriptors:
            loop.remove_reader(each)


async def readable_within(descriptor: int, limit_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await readable(descriptor)
    return is_readable(descriptor)


def is_readable(descriptor: int) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


async def wait_for_alarm(status: Status, *pidfds: int) -> bool:
    """Wait until the task is unhealthy or one of the processes exits. Report whether it is unhealthy."""
    with suppress(OSError):  # the shim has just exited
        alarm = os.open(f"/proc/{status.pid}/fd/{status.alarm}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            await readable(alarm, *pidfds)
            return any(fcntl.ioctl(alarm, termios.FIONREAD, bytes(4)))  # EOF is no alarm
        finally:
            os.close(alarm)
    await readable(*pidfds)
    return False


class ShimStarter:
    """A thread-safe starter of shims. It launches the fork server when first needed, and reuses it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._server: ForkServer | None = None
        self._closed = False

    def prepare(self, example: TaskDirectory) -> None:
        """Launch the fork server in advance, so that the first task need not wait for an interpreter."""
        with suppress(OSError):  # `start` tries again, and reports the error
            self._server_for(_request(_shim_command(example)))

    def start(
        self, directory: TaskDirectory, launch: Launch, files: int, confirm: Callable[[], None] = lambda: None
    ) -> tuple[int, int]:
        """Create the task directory and start its shim.

        Return the shim's pid and a pipe that reaches EOF once the task is running or has failed to start.
        `files` is the memfd with the task's secrets and configs, or -1. `confirm` is called after the
        slow work on the disk, and may raise to prevent the start.
        """
        directory.create(launch)
        command = _shim_command(directory)
        with ExitStack() as cleanup:
            lock = directory.lock()
            cleanup.callback(os.close, lock)
            error_log = os.open(
                directory.error_log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600
            )
            cleanup.callback(os.close, error_log)
            confirm()
            return self._fork(command, lock, error_log, files) or _spawn_shim(command, lock, error_log, files)

    def close(self) -> None:
        """Stop the fork server. Running shims are not affected."""
        with self._lock:
            self._closed = True
            if self._server is not None:
                self._server.end()
                self._server = None

    def _fork(self, command: Sequence[str], lock: int, error_log: int, files: int) -> tuple[int, int] | None:
        """Start a shim through the fork server. Return None if none was started, as when the server died."""
        line = _request(command)
        server = self._server_for(line)
        if server is None:
            return None
        started = server.fork(line, [lock, error_log, *([files] if files >= 0 else [])])
        if started is None:
            self._discard_server(server)
        return started

    def _server_for(self, line: bytes) -> ForkServer | None:
        with self._lock:
            if self._server is not None and self._server.capacity < len(line):
                self._server.end()
                self._server = None
            if self._server is None and not self._closed:
                self._server = ForkServer(len(line))
            return self._server

    def _discard_server(self, server: ForkServer) -> None:
        with self._lock:
            if self._server is server:
                self._server = None
                log.warning("fork server exited; starting shim directly", status=server.end())


class ForkServer:
    """A handle on the fork_server.py process, which accepts command lines of up to `capacity` bytes."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        command = program("swarmnet.worker.orchestrator.shim.fork_server")
        padding = capacity - sum(len(os.fsencode(word)) + 1 for word in command) - 1
        self._lock = threading.Lock()
        self._status: int | None = None
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(_TIMEOUT_S)
        with theirs:
            self._pid = _spawn([*command, "." * padding], {SOCKET_FD: theirs.fileno()})

    def fork(self, line: bytes, descriptors: Sequence[int]) -> tuple[int, int] | None:
        """Fork a shim. Return its pid and its readiness pipe, or None if no shim was started."""
        ready, done = os.pipe()
        with self._lock, suppress(OSError):  # the server has exited, so `ready` reaches EOF below
            socket.send_fds(self._socket, [line], [done, *descriptors])
        os.close(done)
        answer = select.poll()
        answer.register(ready, select.POLLIN)
        if not answer.poll(_TIMEOUT_S * 1000):
            self.end()  # a shim that was already forked still writes its pid
        if pid := os.read(ready, _PID_BYTES):
            return int(pid), ready
        os.close(ready)
        return None

    def end(self) -> int:
        """Kill the fork server and return its exit status."""
        with self._lock:
            if self._status is None:
                self._socket.close()
                os.kill(self._pid, signal.SIGKILL)
                self._status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
            return self._status


def _shim_command(directory: TaskDirectory) -> list[str]:
    shim = program("swarmnet.worker.orchestrator.shim.shim")
    return [*shim, str(directory.path), str(READY_FD), str(LOCK_FD)]


def _request(command: Sequence[str]) -> bytes:
    return b"".join(os.fsencode(word) + b"\0" for word in command)


def _spawn_shim(command: Sequence[str], lock: int, error_log: int, files: int) -> tuple[int, int]:
    """Start a shim in its own interpreter. Return its pid and its readiness pipe."""
    ready, done = os.pipe()
    theirs = {1: error_log, 2: error_log, READY_FD: done, LOCK_FD: lock}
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
    """Start a program and return its pid.

    `descriptors` maps numbers in the child to descriptors of this process. Other standard streams are
    /dev/null.
    """
    actions: list[tuple[int, ...] | tuple[int, int, str, int, int]] = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    with ExitStack() as copies:
        for number, own in descriptors.items():
            above = fcntl.fcntl(own, fcntl.F_DUPFD_CLOEXEC, SOCKET_FD + 1)  # above every dup2 target
            copies.callback(os.close, above)
            actions.append((os.POSIX_SPAWN_DUP2, above, number))
        return libc.spawn(command, actions)
