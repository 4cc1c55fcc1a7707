"""systemd's file descriptor store, for the worker of a lab's host. The host's init process holds it.

python -m swarmnet.cli.lab.descriptor_store HOST_FOLDER COMMAND...     run COMMAND with the kept descriptors
"""

import array
import fcntl
import os
import resource
import select
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from swarmnet.cli.lab import init_requests
from swarmnet.host.system import libc

SOCKET: Final = "notify"
_FIRST: Final = 3
_MESSAGE_BYTES: Final = 4096
_CREDENTIALS: Final = struct.Struct("iII")


class DescriptorStore:
    """The descriptors that a worker has stored. They close when it ends, unless `keep` was called."""

    def __init__(self, host_folder: Path) -> None:
        _raise_descriptor_limit()
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._notifications.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._notifications.bind(str(host_folder / SOCKET))
        self._stored: dict[bytes, list[int]] = {}
        self._owner: int | None = None
        """A pidfd of the worker whose end clears the store."""
        self.is_kept = False

    def watched(self) -> list[int]:
        """Return the descriptors that become readable when `update` has work."""
        return [self._notifications.fileno(), *([] if self._owner is None else [self._owner])]

    def update(self) -> None:
        """Apply the waiting notifications, and clear the store if its worker has ended."""
        with suppress(BlockingIOError):
            while True:
                self._receive()
        if self._owner is not None and readable([self._owner], timeout_ms=0):
            self.clear()

    def keep(self) -> None:
        """Keep the descriptors for the next worker."""
        self._disown()
        self.is_kept = True

    def hand_over(self, connection: socket.socket) -> None:
        """Send the descriptors to the process that is about to become the worker."""
        for name, descriptors in self._stored.items():
            for each in descriptors:
                socket.send_fds(connection, [name], [each])
        self.is_kept = False
        self._follow(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))

    def clear(self) -> None:
        self._disown()
        self.is_kept = False
        for name in list(self._stored):
            self._remove(name)

    def _receive(self) -> None:
        text, ancillary, _, _ = self._notifications.recvmsg(_MESSAGE_BYTES, _MESSAGE_BYTES)
        attached = {kind: data for _, kind, data in ancillary}
        fields = dict(line.partition(b"=")[::2] for line in text.splitlines())
        name = fields.get(b"FDNAME", b"stored")
        if b"FDSTOREREMOVE" in fields:
            self._remove(name)
        elif b"FDSTORE" in fields:
            self._stored.setdefault(name, []).extend(array.array("i", attached.get(socket.SCM_RIGHTS, b"")))
            if not self.is_kept:
                self._follow(attached[socket.SCM_CREDENTIALS])

    def _follow(self, credentials: bytes) -> None:
        self._disown()
        try:
            self._owner = libc.pidfd_open(_CREDENTIALS.unpack(credentials)[0])
        except OSError:  # it has already ended
            self.clear()

    def _disown(self) -> None:
        if self._owner is not None:
            os.close(self._owner)
            self._owner = None

    def _remove(self, name: bytes) -> None:
        for each in self._stored.pop(name, ()):
            os.close(each)


def readable(descriptors: Sequence[int], timeout_ms: int | None = None) -> list[int]:
    """Wait for input, and return the descriptors that have some. select(2) cannot watch high numbers."""
    poll = select.poll()
    for each in descriptors:
        poll.register(each, select.POLLIN)
    return [each for each, _ in poll.poll(timeout_ms)]


def _raise_descriptor_limit() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def _exec_with_descriptors(host_folder: Path, command: list[str]) -> NoReturn:
    """Pass the kept descriptors to `command`, as sd_listen_fds(3) describes."""
    _raise_descriptor_limit()
    names, received = [], []
    with init_requests.send(host_folder, "take-sockets") as connection:
        while (message := socket.recv_fds(connection, _MESSAGE_BYTES, 1))[1]:
            names.append(message[0].decode())
            received += message[1]
    out_of_the_way = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, _FIRST + len(names)) for each in received]
    for each in received:
        os.close(each)
    for number, each in enumerate(out_of_the_way, _FIRST):
        os.dup2(each, number)
    os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS=str(len(names)), LISTEN_FDNAMES=":".join(names))
    os.execvp(command[0], command)  # noqa: S606  no shell wanted


if __name__ == "__main__":
    _exec_with_descriptors(Path(sys.argv[1]), sys.argv[2:])
