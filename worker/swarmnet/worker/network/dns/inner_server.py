"""Connections to a DNS server from inside a container, which reach only what the container can."""

import errno
import fcntl
import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from swarmnet.core.limits import RESOLVER_PORT
from swarmnet.core.network.firewall.lookups import MARK
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

_SIOCGSKNS: Final = 0x894C
_SOURCE_PORTS: Final = range(RESOLVER_PORT + 1, 1 << 16)
"""Above the ephemeral ports: a client that reused one would inherit its conntrack entry, and bypass us."""
_BIND_ATTEMPTS: Final = 8


@dataclass(frozen=True, slots=True)
class InnerServer:
    """A DNS server as seen from the network namespace of the socket `anchor`."""

    anchor: socket.socket
    address: str
    udp_port: int = 53
    tcp_port: int = 53

    def open(self, *, tcp: bool) -> tuple[socket.socket, tuple[str, int]]:
        """Return a new socket, and the address to connect it to. Raise OSError."""
        with beside(self.anchor):
            sock = marked_socket(self.address, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM)
        for _ in range(0 if tcp else _BIND_ATTEMPTS):
            with suppress(OSError):
                sock.bind(("", secrets.choice(_SOURCE_PORTS)))
                break
        return sock, (self.address, self.tcp_port if tcp else self.udp_port)


@dataclass(frozen=True, slots=True)
class OverlayServer:
    """A DNS server on a network of the sandbox that has the socket `anchor`."""

    anchor: socket.socket
    address: str

    def open(self, *, tcp: bool) -> tuple[socket.socket, tuple[str, int]]:
        """Return a new socket, and the address to connect it to. Raise OSError."""
        kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
        with beside(self.anchor):
            sock = socket.socket(family_of(self.address), kind | socket.SOCK_NONBLOCK)
        return sock, (self.address, 53)


def marked_socket(destination: str, kind: int) -> socket.socket:
    """Return a non-blocking socket whose queries are not redirected to the worker."""
    sock = socket.socket(family_of(destination), kind | socket.SOCK_NONBLOCK)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, MARK)
    return sock


@contextmanager
def beside(sock: socket.socket) -> Iterator[None]:
    """Move the calling thread into a socket's network namespace for the context. Raise OSError."""
    if sock.fileno() < 0:
        raise OSError(errno.EBADF, "the container is detached")
    descriptor = fcntl.ioctl(sock, _SIOCGSKNS)
    try:
        with in_namespace_at(f"/proc/self/fd/{descriptor}"):
            yield
    finally:
        os.close(descriptor)
