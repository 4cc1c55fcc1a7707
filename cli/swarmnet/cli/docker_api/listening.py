"""Where clients come in: a socket that is open to its owner alone, or TCP for who shows a certificate.

Whoever comes in can do all that an operator can.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from swarmnet.cli.connection.endpoint import Endpoint, parse_endpoint
from swarmnet.cli.output.output import say
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.host.supervisor import inherited

TLS_PORT: Final = 2376
_BACKLOG: Final = 128
_KEEPALIVE_S: Final = 15
_UNIX: Final = "unix://"
_TCP: Final = "tcp://"


class Tls(NamedTuple):
    """Three files in PEM: the root of the clients' certificates, the server's own certificate, and its
    key."""

    root: str
    certificate: str
    key: str

    def context(self) -> ssl.SSLContext:
        """A context that takes no client without a certificate. InvalidArgument for files that are none."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_verify_locations(self.root)
            context.load_cert_chain(self.certificate, self.key, password=_no_password)
        except (OSError, ValueError) as error:
            raise InvalidArgument(
                f"cannot use the certificates {', '.join(self)}: {error}",
                hint="They are the files that dockerd takes with options of the same names.",
            ) from None
        return context


class ReloadingContext:
    """Returns the context of the files as they are now, so that a new root needs no restart. Files that
    cannot be used, as in the middle of an update, leave the previous context in place."""

    def __init__(self, files: Tls) -> None:
        self._files = files
        self._stamps = self._read_stamps()
        self._context = files.context()

    def __call__(self) -> ssl.SSLContext:
        if (stamps := self._read_stamps()) != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._files.context()
            except InvalidArgument as error:
                say(f"Warning: {error.message}; the previous ones stay in use.", err=True)
        return self._context

    def _read_stamps(self) -> list[tuple[int, int, int]]:
        try:
            return [(each.st_ino, each.st_size, each.st_mtime_ns) for each in map(os.stat, self._files)]
        except OSError:
            return []


def _no_password() -> str:
    raise ValueError("the key is encrypted")


def parse_place(text: str) -> Endpoint:
    """The place to listen at. InvalidArgument for anything but unix:///PATH and tcp://HOST[:PORT]."""
    try:
        if not text.startswith((_UNIX, _TCP)):
            raise InvalidArgument(text)
        return parse_endpoint(text, TLS_PORT)
    except InvalidArgument:
        raise InvalidArgument(
            f"{text!r} is no place to listen at",
            hint="Write unix:///run/swarmnet/docker.sock, or tcp://HOST:2376 with TLS.",
        ) from None


def address_of(place: Endpoint) -> str:
    """The address as clients are told it."""
    return str(place) if place.path else f"{_TCP}{place}"


def handed_over() -> dict[str, socket.socket]:
    """The sockets, by their paths, at which systemd listens for this process. They stay when it ends: tasks
    that have such a socket mounted would not see a new one."""
    descriptors = [each for held in inherited(os.environ).values() for each in held]
    sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    for listener in sockets:
        listener.setblocking(False)
    return {str(listener.getsockname()): listener for listener in sockets}


@contextmanager
def listening_at(place: Endpoint) -> Iterator[socket.socket]:
    """Listens until the block ends. FailedPrecondition for a place that is in use."""
    if place.path:
        with unix_socket(place.path) as listening:
            yield listening
        return
    try:
        family = socket.AF_INET6 if ":" in place.host else socket.AF_INET
        listening = socket.create_server((place.host, place.port), family=family, backlog=_BACKLOG)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot listen at {address_of(place)}: {error.strerror or error}",
            hint="Name another place with --listen.",
        ) from None
    with listening:
        # Connections inherit it: hosts vanish.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S)
        listening.setblocking(False)
        yield listening


@contextmanager
def unix_socket(path: str) -> Iterator[socket.socket]:
    """Listens at a path, where it replaces what a killed process left. FailedPrecondition for a path that is
    in use; InvalidArgument for one that no socket can have."""
    _clear(path)
    with socket.socket(socket.AF_UNIX) as listening:
        before = os.umask(0o177)
        try:
            listening.bind(path)
        except OSError as error:
            raise InvalidArgument(
                f"cannot listen at {path}: {error.strerror or error}", hint="Name another path with --listen."
            ) from None
        finally:
            os.umask(before)
        inode = os.stat(path).st_ino
        listening.listen(_BACKLOG)
        listening.setblocking(False)
        try:
            yield listening
        finally:
            if _inode(path) == inode:  # else it is another process's by now
                os.unlink(path)


def _clear(path: str) -> None:
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            raise FailedPrecondition(f"{path} is there already, and no socket", hint="Name another path.")
    except OSError:
        return
    with socket.socket(socket.AF_UNIX) as trying:
        if trying.connect_ex(path) != errno.ECONNREFUSED:
            raise FailedPrecondition(
                f"another process listens at {path}", hint="Stop it, or name another path with --listen."
            )
    os.unlink(path)


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None
