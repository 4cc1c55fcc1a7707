"""Answers the system calls by which one task could use up what its host has for all.

The kernel counts an inotify instance, and every watch that is ever added to it, for the effective user of the
process that made it; an epoll instance with its watches for the real user; and room for asynchronous I/O for
the whole host. So a filter hands these calls to the task's init. It makes the instances as a user that nobody
else on the host is, and lets the task have its part of the rest:

    program ─ epoll_create1 ─► kernel ─ request ─► init, as the task's own user ─ instance ─► program
    program ─ io_setup ─► kernel ─ request ─► init ─ go on, or EAGAIN ─► kernel

Whoever starts a program in the task installs the filter (`hand_over`), and sends the end at which requests
come (seccomp_unotify(2)) to init, by a socket in the task's directory. All of it is in the task's cgroup, and
so is the memory for events.
"""

from __future__ import annotations

import _socket
import errno
import fcntl
import os
import select
import sys
import time

from swarmnet.host.libc import check, libc, numbers
from swarmnet.worker.orchestrator.sandbox.aio_share import Share
from swarmnet.worker.orchestrator.sandbox.restrictions import listen
from swarmnet.worker.orchestrator.sandbox.rootfs import has_own_names, put_names_back

_DOOR = "inotify"
"""The socket's name. Tasks that 0.2.0 started use it, so it must not change."""
_FIRST_USER = 0x70000000
"""systemd lists no use for the ids from here on (https://systemd.io/UIDS-GIDS/). A pid has 22 bits."""
_RECEIVE, _SEND, _ADD_FILE = 0xC0502100, 0xC0182101, 0x40182103
"""SECCOMP_IOCTL_NOTIF_ of linux/seccomp.h."""
_REQUEST_BYTES = 80
_GO_ON = 1
_AND_ANSWER = 2
_INT_BYTES = 4
_PAGE = 4096
_AGAIN_S = 1
"""How often to look for a resolv.conf that its host has removed."""
_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE = 1, 4
_SIGKILL = 9
_X86_64, _I386, _AARCH64, _ARM = 0xC000003E, 0x40000003, 0xC00000B7, 0x40000028
NUMBERS = {
    "inotify_init": {_X86_64: 253, _I386: 291, _ARM: 316},
    "inotify_init1": {_X86_64: 294, _I386: 332, _AARCH64: 26, _ARM: 360},
    "epoll_create": {_X86_64: 213, _I386: 254, _ARM: 250},
    "epoll_create1": {_X86_64: 291, _I386: 329, _AARCH64: 20, _ARM: 357},
    "io_setup": {_X86_64: 206, _I386: 245, _AARCH64: 0, _ARM: 243},
}
"""The calls that init answers, and what each machine calls them."""
_WITH_FLAGS = ("inotify_init1", "epoll_create1")
_NAMES = {(machine, number): name for name, each in NUMBERS.items() for machine, number in each.items()}


class Answers:
    """For init, which has all its signals blocked. OSError: there is no place for the socket."""

    def __init__(self, directory: str, shim: int, signals: int) -> None:
        """`signals` is readable while one is pending. The pid of the shim is no other task's."""
        self._shim = shim
        self._user = _FIRST_USER + shim
        self._signals = signals
        self._share = Share()
        self._proc = os.open("/proc", os.O_PATH | os.O_CLOEXEC)  # the host's: the task's own has no shim
        self._folder = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
        self._door = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
        self._door.bind(_at_door(self._folder))
        self._mounts = -1
        self._names_at: float | None = None
        self._poll = select.poll()
        for each in (signals, self._door.fileno()):
            self._poll.register(each, select.POLLIN)

    def keep_names(self) -> None:
        """From now on the task's resolv.conf stays where its programs look, though its host replaces it."""
        if has_own_names():
            self._mounts = os.open("/proc/self/mountinfo", os.O_RDONLY | os.O_CLOEXEC)
            self._poll.register(self._mounts, select.POLLPRI)

    def serve(self, deadline: float | None) -> None:
        """Returns when a signal is pending, or at the deadline (monotonic)."""
        while True:
            until = min((each for each in (deadline, self._names_at) if each is not None), default=None)
            left_ms = None if until is None else max(until - time.monotonic(), 0) * 1000
            ready = dict(self._poll.poll(left_ms))
            if not ready and until == deadline:
                return
            if not ready or ready.pop(self._mounts, 0):
                self._names_at = None if put_names_back() else time.monotonic() + _AGAIN_S
            signalled = ready.pop(self._signals, 0)
            for descriptor, events in ready.items():
                if descriptor == self._door.fileno():
                    self._poll.register(_received(self._door), select.POLLIN)
                elif events & select.POLLIN:
                    self._answer(descriptor)
                else:  # all programs with that filter have ended
                    self._poll.unregister(descriptor)
                    os.close(descriptor)
            if signalled or (deadline is not None and time.monotonic() >= deadline):
                return

    def _answer(self, listener: int) -> None:
        try:
            request = Request(listener)
        except OSError:  # the caller was killed, or got a signal
            return
        try:
            if request.call == "io_setup":
                self._admit(request)
            else:
                self._make(request)
        except OSError as error:
            request.refuse(error.errno or errno.ENOMEM)

    def _admit(self, request: Request) -> None:
        try:
            granted = self._share.grant(request.thread, request.argument, _is_alive, self._asynchronous)
        except FileNotFoundError:  # this kernel has none, and says so itself
            granted = True
        if granted:
            request.go_on()
        else:
            request.refuse(errno.EAGAIN)

    def _asynchronous(self) -> tuple[int, int]:
        """Requests that all processes of the host have room for, and the limit."""
        return int(self._read("sys/fs/aio-nr")), int(self._read("sys/fs/aio-max-nr"))

    def _read(self, name: str) -> bytes:
        descriptor = os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=self._proc)
        try:
            return os.read(descriptor, _PAGE)
        finally:
            os.close(descriptor)

    def _make(self, request: Request) -> None:
        """In this process: some programs make an epoll instance for each connection, and the task may have no
        room for another process."""
        fcntl.flock(self._folder, fcntl.LOCK_EX)  # see `namespaces`
        try:
            os.setresuid(self._user, self._user, -1)
            try:
                instance = check(getattr(libc, request.call)(request.argument), request.call)
            finally:
                os.setresuid(0, 0, -1)
                self._be_as_before()
        finally:
            fcntl.flock(self._folder, fcntl.LOCK_UN)
        try:
            request.give(instance, request.argument if request.call in _WITH_FLAGS else 0)
        finally:
            os.close(instance)

    def _be_as_before(self) -> None:
        """With the user, the kernel takes from a process the signal of its parent's death, and from others
        the right to look at it: `exec` has to find init's namespaces."""
        libc.prctl(_PR_SET_DUMPABLE, 1)
        libc.prctl(_PR_SET_PDEATHSIG, _SIGKILL)
        if int(self._read("self/stat").rpartition(b")")[2].split()[1]) != self._shim:
            os._exit(1)  # it died meanwhile


class Request:
    """A program's call, which waits for the answer: struct seccomp_notif. OSError: it no longer does."""

    def __init__(self, listener: int) -> None:
        self._listener = listener
        raw = fcntl.ioctl(listener, _RECEIVE, bytes(_REQUEST_BYTES))
        self._id = raw[:8]
        self.thread, number, machine, self.argument = (
            int.from_bytes(raw[at : at + _INT_BYTES], sys.byteorder) for at in (8, 16, 20, 32)
        )
        self.call = _NAMES[machine, number]

    def refuse(self, error: int) -> None:
        self._send(-error, 0)

    def go_on(self) -> None:
        """The kernel makes the call. What was looked at is in registers, where no other thread changes it."""
        self._send(0, _GO_ON)

    def give(self, descriptor: int, flags: int) -> None:
        """The program gets this file for an answer."""
        added = numbers(4, _AND_ANSWER, descriptor, 0, flags & os.O_CLOEXEC)
        fcntl.ioctl(self._listener, _ADD_FILE, self._id + added)

    def _send(self, error: int, flags: int) -> None:
        try:
            fcntl.ioctl(self._listener, _SEND, self._id + numbers(8, 0) + numbers(4, error, flags))
        except OSError:  # it was killed
            return


def door(directory: str) -> _socket.socket | None:
    """The way to the task's init; None if that one takes no requests."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    folder = os.open(directory, os.O_PATH | os.O_CLOEXEC)
    try:
        connection.connect(_at_door(folder))
    except OSError:
        connection.close()
        return None
    finally:
        os.close(folder)
    return connection


def namespaces(directory: str, init: str, names: tuple[str, ...]) -> list[int]:
    """The namespaces of the task's init, as open files. While the init has another real user, the kernel does
    not show them."""
    folder = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(folder, fcntl.LOCK_SH)
        return [os.open(f"/proc/{init}/ns/{name}", os.O_RDONLY | os.O_CLOEXEC) for name in names]
    finally:
        os.close(folder)


def hand_over(calls: bytes, init: _socket.socket) -> None:
    """From now on, init answers these calls of this process and of those that it starts.

    `calls` is the filter.
    Where the kernel has no such filter, or allows no second one of the kind, they are made as ever.
    """
    listener = listen(calls)
    if listener >= 0:
        init.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, numbers(_INT_BYTES, listener))])
        os.close(listener)


def _received(door: _socket.socket) -> int:
    _, passed, _, _ = door.recvmsg(1, _socket.CMSG_SPACE(_INT_BYTES), _socket.MSG_CMSG_CLOEXEC)
    return int.from_bytes(passed[0][2], sys.byteorder)


def _at_door(folder: int) -> str:
    """By way of a descriptor: the path of a socket has at most 107 bytes."""
    return f"/proc/self/fd/{folder}/{_DOOR}"


def _is_alive(thread: int) -> bool:
    try:
        os.kill(thread, 0)
    except ProcessLookupError:
        return False
    return True
