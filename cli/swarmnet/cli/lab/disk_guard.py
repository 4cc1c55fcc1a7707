"""The process that thaws a lab's disks when the lab ends, however it ends.

A frozen file system outlives its mounts, and its writers outlive SIGKILL. So the guard runs outside the lab's
PID namespace and session, and holds each disk from before its first fault.
"""

import errno
import fcntl
import os
import select
import signal
import socket
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

_FITHAW: Final = 0xC0045878
_REPEAT_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Guard:
    """The lab's ends of its two connections to the guard."""

    lifeline: socket.socket
    """Closes when the lab ends. Hosts must not keep it, because a frozen disk can block their exit."""
    disks: socket.socket
    """Closes when no process is left that could freeze a disk."""

    def register(self, root: int) -> None:
        """Hand over a disk's root directory. Raise OSError if the guard has ended."""
        socket.send_fds(self.disks, [b"disk"], [root])

    def is_alive(self) -> bool:
        return not select.select([self.disks], (), (), 0)[0]

    def close(self) -> None:
        self.lifeline.close()
        self.disks.close()


@contextmanager
def running() -> Generator[Guard]:
    """Fork the guard, and wait after the block until it has released the disks."""
    lifeline, disks = (socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2))
    guard = Guard(lifeline[0], disks[0])
    with lifeline[1], disks[1]:
        if (pid := os.fork()) == 0:
            try:
                guard.close()
                _watch(lifeline[1], disks[1])
            finally:
                os._exit(0)
    try:
        yield guard
    finally:
        guard.close()
        os.waitpid(pid, 0)


def thaw(root: int) -> None:
    """Thaw the file system of an open directory, if it is frozen."""
    try:
        fcntl.ioctl(root, _FITHAW)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise


def _watch(lifeline: socket.socket, disks: socket.socket) -> None:
    os.setsid()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    roots: list[int] = []
    while disks in select.select([lifeline, disks], (), ())[0] and _receive(disks, roots):
        pass
    hosts_remain = True
    while hosts_remain:  # a freeze may still be under way
        if select.select([disks], (), (), _REPEAT_S)[0]:
            hosts_remain = _receive(disks, roots)
        for root in roots:
            with suppress(OSError):  # the other disks still need their thaw
                thaw(root)


def _receive(disks: socket.socket, roots: list[int]) -> bool:
    """Add the next disk to `roots`, and report whether the connection is still open."""
    message, received, _, _ = socket.recv_fds(disks, 16, 1)
    roots += received
    return bool(message)
