"""Per-task accounting, through seccomp notifications, of system calls that draw on host-wide limits.

The kernel charges an inotify instance and its watches to the creator's effective user, an epoll instance and
its watches to the real user, and AIO contexts to the whole host. A seccomp filter therefore sends these calls
to the task's init. Init creates the instances under a user id unique to the task, and admits io_setup only
within the task's share:

      program ─ epoll_create1 ─► kernel ─ request ─► init, as the task's unique user ─ instance ─► program
      program ─ io_setup ─► kernel ─ request ─► init ─ continue, or EAGAIN ─► kernel

Each process that starts a program in the task installs the filter (`install_filter`) and sends the listener
descriptor (seccomp_unotify(2)) to init through a socket in the task directory. All of this runs in the task's
cgroup, which is also charged for the memory of queued events.
"""

from __future__ import annotations

import _socket
import errno
import fcntl
import os
import select
import sys
import time

from swarmnet.host.system.libc import check, libc, numbers
from swarmnet.worker.orchestrator.sandbox.aio_share import Share
from swarmnet.worker.orchestrator.sandbox.restrictions import listen
from swarmnet.worker.orchestrator.sandbox.rootfs import is_resolv_conf_mounted, remount_resolv_conf

_SOCKET_NAME = "inotify"
"""The socket's name. Tasks that 0.2.0 started use it, so it must not change."""
_FIRST_UID = 0x70000000
"""The first of the per-task user ids, in a range that systemd leaves unused (https://systemd.io/UIDS-GIDS/).
The shim's pid, of at most 22 bits, is added to it.
"""
_RECEIVE, _SEND, _ADD_FILE = 0xC0502100, 0xC0182101, 0x40182103
"""The SECCOMP_IOCTL_NOTIF_* requests of linux/seccomp.h."""
_REQUEST_BYTES = 80
_CONTINUE = 1
_ADDFD_SEND = 2
_INT_BYTES = 4
_PAGE = 4096
_RETRY_S = 1
"""The retry interval for mounting resolv.conf while the host has no such file."""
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
"""The numbers of the calls that init handles, by name and audit architecture."""
_WITH_FLAGS = ("inotify_init1", "epoll_create1")
_NAMES = {(machine, number): name for name, each in NUMBERS.items() for machine, number in each.items()}


class SyscallServer:
    """The seccomp notification handler that runs in a task's init, with init's signals blocked."""

    def __init__(self, directory: str, shim: int, signals: int) -> None:
        """Bind the socket in the task directory, or raise OSError.

        `shim` is the shim's pid, which makes the user id unique. `signals` is init's signalfd.
        """
        self._shim = shim
        self._user = _FIRST_UID + shim
        self._signals = signals
        self._share = Share()
        self._proc = os.open("/proc", os.O_PATH | os.O_CLOEXEC)  # the host's /proc, which shows the shim
        self._folder = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
        self._server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
        self._server.bind(_socket_path(self._folder))
        self._mounts = -1
        self._remount_at: float | None = None
        self._poll = select.poll()
        for each in (signals, self._server.fileno()):
            self._poll.register(each, select.POLLIN)

    def watch_resolv_conf(self) -> None:
        """Make `serve` remount the task's resolv.conf whenever the host replaces its own."""
        if is_resolv_conf_mounted():
            self._mounts = os.open("/proc/self/mountinfo", os.O_RDONLY | os.O_CLOEXEC)
            self._poll.register(self._mounts, select.POLLPRI)

    def serve(self, deadline: float | None) -> None:
        """Handle notifications until a signal is pending or the monotonic `deadline` passes."""
        while True:
            until = min((each for each in (deadline, self._remount_at) if each is not None), default=None)
            left_ms = None if until is None else max(until - time.monotonic(), 0) * 1000
            ready = dict(self._poll.poll(left_ms))
            if not ready and until == deadline:
                return
            if not ready or ready.pop(self._mounts, 0):
                self._remount_at = None if remount_resolv_conf() else time.monotonic() + _RETRY_S
            signalled = ready.pop(self._signals, 0)
            for descriptor, events in ready.items():
                if descriptor == self._server.fileno():
                    self._poll.register(_receive_listener(self._server), select.POLLIN)
                elif events & select.POLLIN:
                    self._handle(descriptor)
                else:  # every process with this filter has exited
                    self._poll.unregister(descriptor)
                    os.close(descriptor)
            if signalled or (deadline is not None and time.monotonic() >= deadline):
                return

    def _handle(self, listener: int) -> None:
        try:
            request = Request(listener)
        except OSError:  # the caller was killed or interrupted
            return
        try:
            if request.call == "io_setup":
                self._admit(request)
            else:
                self._create_instance(request)
        except OSError as error:
            request.refuse(error.errno or errno.ENOMEM)

    def _admit(self, request: Request) -> None:
        try:
            granted = self._share.grant(request.thread, request.argument, _is_alive, self._read_aio_usage)
        except FileNotFoundError:  # no AIO in this kernel: let the call itself fail
            granted = True
        if granted:
            request.allow()
        else:
            request.refuse(errno.EAGAIN)

    def _read_aio_usage(self) -> tuple[int, int]:
        """Return the number of AIO requests reserved on the host, and the host's limit."""
        return int(self._read("sys/fs/aio-nr")), int(self._read("sys/fs/aio-max-nr"))

    def _read(self, name: str) -> bytes:
        descriptor = os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=self._proc)
        try:
            return os.read(descriptor, _PAGE)
        finally:
            os.close(descriptor)

    def _create_instance(self, request: Request) -> None:
        """Create the requested inotify or epoll instance as the task's unique user, and pass it to the
        caller.

        This does not fork: some programs create an epoll instance per connection, and the task may be at its
        pids limit.
        """
        fcntl.flock(self._folder, fcntl.LOCK_EX)  # see `namespaces`
        try:
            os.setresuid(self._user, self._user, -1)
            try:
                instance = check(getattr(libc, request.call)(request.argument), request.call)
            finally:
                os.setresuid(0, 0, -1)
                self._restore_attributes()
        finally:
            fcntl.flock(self._folder, fcntl.LOCK_UN)
        try:
            request.return_file(instance, request.argument if request.call in _WITH_FLAGS else 0)
        finally:
            os.close(instance)

    def _restore_attributes(self) -> None:
        """Restore the parent-death signal and the dumpable flag, which the kernel clears on a user change.

        `exec` needs init to be dumpable in order to open its namespaces.
        """
        libc.prctl(_PR_SET_DUMPABLE, 1)
        libc.prctl(_PR_SET_PDEATHSIG, _SIGKILL)
        if int(self._read("self/stat").rpartition(b")")[2].split()[1]) != self._shim:
            os._exit(1)  # the shim died while the signal was cleared


class Request:
    """A blocked system call received from a seccomp listener (struct seccomp_notif).

    The constructor raises OSError if the caller has stopped waiting.
    """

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

    def allow(self) -> None:
        """Let the kernel run the call. This is safe because only register arguments were checked."""
        self._send(0, _CONTINUE)

    def return_file(self, descriptor: int, flags: int) -> None:
        """Complete the call by installing `descriptor` in the caller and returning its number there."""
        added = numbers(4, _ADDFD_SEND, descriptor, 0, flags & os.O_CLOEXEC)
        fcntl.ioctl(self._listener, _ADD_FILE, self._id + added)

    def _send(self, error: int, flags: int) -> None:
        try:
            fcntl.ioctl(self._listener, _SEND, self._id + numbers(8, 0) + numbers(4, error, flags))
        except OSError:  # the caller was killed
            return


def connect_to_init(directory: str) -> _socket.socket | None:
    """Connect to the socket of the task's init. Return None if init does not handle notifications."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    folder = os.open(directory, os.O_PATH | os.O_CLOEXEC)
    try:
        connection.connect(_socket_path(folder))
    except OSError:
        connection.close()
        return None
    finally:
        os.close(folder)
    return connection


def namespaces(directory: str, init: str, names: tuple[str, ...]) -> list[int]:
    """Open the namespaces `names` of the task's init, whose pid is `init`, and return their descriptors.

    Locking the task's `directory` excludes the moments when init runs as another user and the kernel denies
    access.
    """
    folder = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(folder, fcntl.LOCK_SH)
        return [os.open(f"/proc/{init}/ns/{name}", os.O_RDONLY | os.O_CLOEXEC) for name in names]
    finally:
        os.close(folder)


def install_filter(calls: bytes, init: _socket.socket) -> None:
    """Install the seccomp filter `calls` in this process and send its listener to the task's init.

    If the kernel lacks seccomp notifications or refuses a second listener, the calls are not intercepted.
    """
    listener = listen(calls)
    if listener >= 0:
        init.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, numbers(_INT_BYTES, listener))])
        os.close(listener)


def _receive_listener(server: _socket.socket) -> int:
    _, passed, _, _ = server.recvmsg(1, _socket.CMSG_SPACE(_INT_BYTES), _socket.MSG_CMSG_CLOEXEC)
    return int.from_bytes(passed[0][2], sys.byteorder)


def _socket_path(folder: int) -> str:
    """Return the socket's path through a directory descriptor, to stay within the limit of 107 bytes."""
    return f"/proc/self/fd/{folder}/{_SOCKET_NAME}"


def _is_alive(thread: int) -> bool:
    try:
        os.kill(thread, 0)
    except ProcessLookupError:
        return False
    return True
