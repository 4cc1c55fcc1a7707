"""Listeners of the Engine API: a unix socket for its owner only, or TCP with client certificates.

Any client that can connect has full control of the swarm.
"""

import errno
import os
import socket
import ssl
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from swarmnet.cli.connection.endpoint import Endpoint, parse_endpoint
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.host.daemon.systemd import inherited_descriptors

TLS_PORT: Final = 2376
_BACKLOG: Final = 128
_KEEPALIVE_S: Final = 15
_UNIX: Final = "unix://"
_TCP: Final = "tcp://"


class Tls(NamedTuple):
    """Paths of three PEM files: the clients' CA, the server's certificate and its key."""

    root: str
    certificate: str
    key: str

    def context(self) -> ssl.SSLContext:
        """Return a TLS context that requires client certificates. Raise InvalidArgument for bad files."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_verify_locations(self.root)
            context.load_cert_chain(self.certificate, self.key, password=_no_password)
        except (OSError, ValueError) as error:
            raise InvalidArgument(
                f"cannot use the certificates {', '.join(self)}: {error}",
                hint="Give the same files as for dockerd's options of these names.",
            ) from None
        return context


class ReloadingContext:
    """A callable that returns a TLS context for the files' current contents, so a new CA needs no restart.

    If the files are unusable, as in the middle of an update, the previous context stays in use.
    """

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
                echo(f"Warning: {error.message}; keeping the previous certificates.", err=True)
        return self._context

    def _read_stamps(self) -> list[tuple[int, int, int]]:
        try:
            return [(each.st_ino, each.st_size, each.st_mtime_ns) for each in map(os.stat, self._files)]
        except OSError:
            return []


def _no_password() -> str:
    raise ValueError("the TLS private key is encrypted with a password")


def parse_listen_address(text: str) -> Endpoint:
    """Parse unix:///PATH or tcp://HOST[:PORT]. Raise InvalidArgument for anything else."""
    try:
        if not text.startswith((_UNIX, _TCP)):
            raise InvalidArgument(text)
        return parse_endpoint(text, TLS_PORT)
    except InvalidArgument:
        raise InvalidArgument(
            f"invalid socket address {text!r}",
            hint="Write unix:///run/swarmnet/docker.sock, or tcp://HOST:2376 with TLS.",
        ) from None


def address_of(address: Endpoint) -> str:
    """Format a listen address as clients use it in DOCKER_HOST."""
    return str(address) if address.path else f"{_TCP}{address}"


def inherited_sockets() -> dict[str, socket.socket]:
    """Return the sockets passed by systemd socket activation, by path.

    They outlive this process, which matters because tasks that mount a socket would not see a new one.
    """
    descriptors = [each for held in inherited_descriptors(os.environ).values() for each in held]
    sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    for listener in sockets:
        listener.setblocking(False)
    return {str(listener.getsockname()): listener for listener in sockets}


@contextmanager
def listening_at(address: Endpoint) -> Iterator[socket.socket]:
    """Listen on the address until the block ends. Raise FailedPrecondition if it is in use."""
    if address.path:
        with unix_socket(address.path) as listening:
            yield listening
        return
    try:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        listening = socket.create_server((address.host, address.port), family=family, backlog=_BACKLOG)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot listen on {address_of(address)}: {error.strerror or error}",
            hint="Choose another address with --listen.",
        ) from None
    with listening:
        # Accepted connections inherit keepalive, which detects dead clients.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S)
        listening.setblocking(False)
        yield listening


@contextmanager
def unix_socket(path: str) -> Iterator[socket.socket]:
    """Listen on a unix socket with mode 0600, replacing a stale socket file.

    Raise FailedPrecondition if the path is in use, or InvalidArgument if it cannot be bound.
    """
    _remove_stale_socket(path)
    with socket.socket(socket.AF_UNIX) as listening:
        before = os.umask(0o177)
        try:
            listening.bind(path)
        except OSError as error:
            raise InvalidArgument(
                f"cannot listen on {path}: {error.strerror or error}",
                hint="Choose another path with --listen.",
            ) from None
        finally:
            os.umask(before)
        inode = os.stat(path).st_ino
        listening.listen(_BACKLOG)
        listening.setblocking(False)
        try:
            yield listening
        finally:
            if _inode(path) == inode:  # otherwise another process has replaced it
                os.unlink(path)


def _remove_stale_socket(path: str) -> None:
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            raise FailedPrecondition(
                f"{path} already exists and is not a socket", hint="Choose another path."
            )
    except OSError:
        return
    with socket.socket(socket.AF_UNIX) as probe:
        if probe.connect_ex(path) != errno.ECONNREFUSED:
            raise FailedPrecondition(
                f"another process is listening on {path}",
                hint="Stop it, or choose another path with --listen.",
            )
    os.unlink(path)


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None
