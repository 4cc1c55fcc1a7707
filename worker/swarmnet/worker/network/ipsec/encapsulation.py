"""The UDP socket that makes the kernel decapsulate ESP in UDP (RFC 3948).

The socket is never read; it only has to exist. A separate idle process holds it, so that traffic survives a
worker restart. That process exits when it reads a byte from a FIFO named after the IP version, and opening
the FIFO for writing shows whether it is alive.

An IKE daemon such as strongSwan needs the same port. Its socket decapsulates for every SA of the host, while
ours would swallow its IKE messages. So ours shares the port, and is bound so that the kernel prefers any
other socket (compute_score and udp_lib_get_port in net/ipv4/udp.c):

    IPv4, port free    0.0.0.0                  among equal sockets, the one bound last wins
    IPv4, port taken   :: for both IP versions  an IPv4 socket wins over an IPv6 one
    IPv6               :: with SO_REUSEPORT     such a socket is put last
"""

from __future__ import annotations

import errno
import os
import re
import select
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.desired import Desired, Fallback, needs_encap, network_name
from swarmnet.core.network.datapath.xfrm import Sa, SaId, is_fallback
from swarmnet.host.system import libc
from swarmnet.worker.network.netlink.netlink import family_of

log = structlog.get_logger()

_UDP_ENCAP: Final = 100
_UDP_GRO: Final = 104
_ESP_IN_UDP: Final = 2
"""Constants of linux/udp.h."""
_GRO_SINCE: Final = [6, 12]
"""The first long-term kernel that decrypts ESP in UDP in batches. Before 6.7, UDP_GRO corrupts packets."""
_MIN_BUFFER: Final = 0
"""The receive buffer size, which the kernel rounds up. Keepalives and other non-ESP data are never read."""
_HOLD: Final = "import os; os.chdir('/'); os.read(0, 1); os.close(1)"
_END_MS: Final = 2_000
"""The time to wait for the holder to exit. A suspended one may not, but a new one can share the port."""


class Encapsulation:
    """The node's single ESP-in-UDP socket. `folder` holds the FIFO of the process that keeps it open."""

    def __init__(self, folder: Path, *, offload: bool = False) -> None:
        self._gro = offload and [int(n) for n in re.findall(r"\d+", os.uname().release)] >= _GRO_SINCE
        self._folder = folder
        self._child = 0
        self._error = ""

    def update(self, desired: Desired, sas: Mapping[SaId, Sa]) -> dict[str, str]:
        """Open the socket if `desired` or the installed `sas` use it, else close it.

        Return the error of each network that cannot work without it, by name. The fallback fails no network.
        """
        needing = [each for each in desired.networks if each.encrypted and needs_encap(desired, each)]
        before, self._error = self._error, ""
        try:
            if needing or _serves_fallback(desired, sas):
                self.open(desired.address)
            else:
                self.close()
        except OSError as error:
            self._error = str(error)
            if self._error != before:
                log.warning("cannot receive ESP in UDP", error=self._error)
            return {network_name(each.id): f"cannot set up ESP in UDP: {error}" for each in needing}
        return {}

    def open(self, address: str) -> None:
        """Open the socket for `address` in the calling thread's namespace, unless it is open. Raise OSError.

        A previous socket, such as the one that 0.3.0 bound to the address, is closed only afterwards.
        """
        pipe = self._folder / ("ipv4" if family_of(address) == socket.AF_INET else "ipv6")
        if _is_held(pipe):
            return
        try:
            receiver = _encapsulating(address)
        except OSError as error:
            where = f"UDP port {ESP_IN_UDP_PORT} of {address}"
            raise OSError(error.errno, f"{where}: {error.strerror}") from error
        if receiver is None:
            return
        with receiver:
            if self._gro:
                receiver.setsockopt(socket.IPPROTO_UDP, _UDP_GRO, 1)
            self.close()
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.mkfifo(pipe, 0o600)
            self._child = _spawn_holder(pipe, receiver, address)

    def close(self) -> None:
        """Close the socket and free its port, even if a previous worker opened it."""
        for pipe in self._folder.iterdir() if self._folder.exists() else ():
            with suppress(OSError):  # the holder is gone
                _end_holder(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
            pipe.unlink()
        if self._child:
            os.kill(self._child, signal.SIGKILL)  # in case its FIFO was deleted
            os.waitpid(self._child, 0)
            self._child = 0


def _serves_fallback(desired: Desired, sas: Mapping[SaId, Sa]) -> bool:
    """Report whether fallback SAs need the socket. Idle ones leave the port to a service that wants it."""
    states = {peer.fallback for each in desired.networks if each.encrypted for peer in each.peers}
    if Fallback.SENDING in states:
        return True
    if Fallback.READY not in states and not (states and any(is_fallback(sa, sas) for sa in sas.values())):
        return False
    published = {(port.protocol, port.number) for each in desired.sandboxes for port in each.host_ports}
    return ("udp", ESP_IN_UDP_PORT) not in published


def _encapsulating(address: str) -> socket.socket | None:
    """Return a socket that yields to an IKE daemon's, or None if only the daemon's own can be used."""
    if family_of(address) == socket.AF_INET6:
        return _bind(socket.AF_INET6, socket.SO_REUSEADDR, socket.SO_REUSEPORT, ipv6_only=True)
    try:
        return _bind(socket.AF_INET, socket.SO_REUSEPORT)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
    try:
        return _bind(socket.AF_INET6, socket.SO_REUSEADDR)
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
    _bind(socket.AF_INET, socket.SO_REUSEADDR).close()  # fails unless the owner shares the port
    return None


def _bind(family: int, *options: int, ipv6_only: bool = False) -> socket.socket:
    """Bind a decapsulating wildcard socket with these options, and then let later sockets share its port."""
    receiver = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    try:
        for option in options:
            receiver.setsockopt(socket.SOL_SOCKET, option, 1)
        if family == socket.AF_INET6:
            receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ipv6_only)
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _MIN_BUFFER)
        receiver.setsockopt(socket.IPPROTO_UDP, _UDP_ENCAP, _ESP_IN_UDP)
        receiver.bind(("", ESP_IN_UDP_PORT))
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    except OSError:
        receiver.close()
        raise
    return receiver


def _is_held(pipe: Path) -> bool:
    try:
        os.close(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
    except OSError:  # the FIFO is missing or has no reader
        return False
    return True


def _end_holder(writing: int) -> None:
    """Stop the process that keeps the ESP-in-UDP socket open, through its FIFO, and wait for it to exit."""
    with open(writing, "wb", buffering=0) as pipe:
        pipe.write(b".")
        ended = select.poll()
        ended.register(pipe, 0)
        ended.poll(_END_MS)


def _spawn_holder(pipe: Path, sock: socket.socket, address: str) -> int:
    """Start the idle process that keeps the ESP-in-UDP socket open, and return its PID.

    The process has the FIFO and the socket when this returns. It opens the FIFO for reading and writing, so
    that it sees no end of file when other writers close it.
    """
    command = [sys.executable, "-I", "-S", "-c", _HOLD, f"holds ESP in UDP at {address}"]
    actions = [
        (os.POSIX_SPAWN_DUP2, sock.fileno(), 1),
        (os.POSIX_SPAWN_OPEN, 0, str(pipe), os.O_RDWR, 0),
        (os.POSIX_SPAWN_OPEN, 2, "/dev/null", os.O_WRONLY, 0),
    ]
    return libc.spawn(command, actions)
