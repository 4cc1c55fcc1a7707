"""The UDP socket that makes the kernel decapsulate ESP in UDP (RFC 3948).

The socket is never read; it only has to exist. A separate idle process holds it, so that traffic survives a
worker restart. That process exits when it reads a byte from a FIFO named after the address, and opening the
FIFO for writing shows whether it is alive.

A socket that only the fallback or lanes need leaves port 4500 to other programs (steering.py).
"""

import os
import re
import select
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.desired import Desired, Fallback, needs_encap
from swarmnet.core.network.datapath.steered import Steered, steered_of
from swarmnet.core.network.datapath.xfrm import Sa, SaId
from swarmnet.host.system import libc
from swarmnet.worker.network.ipsec.steering import steer_to
from swarmnet.worker.network.netlink.netlink import family_of
from swarmnet.worker.system.lasting_processes import move_out_of_worker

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
"""The time to wait for the holder to exit. A suspended one may not; SO_REUSEPORT lets a new one bind."""


class Encapsulation:
    """The node's single ESP-in-UDP socket. `folder` holds the FIFO of the process that keeps it open."""

    def __init__(self, folder: Path, *, offload: bool) -> None:
        self._gro = offload and [int(n) for n in re.findall(r"\d+", os.uname().release)] >= _GRO_SINCE
        self._folder = folder
        self._child = 0
        self._error = ""

    def update(self, desired: Desired, sas: Mapping[SaId, Sa]) -> str:
        """Open the socket if `desired` or the installed `sas` use it, else close it.

        Return why port 4500 cannot be bound, if a node asks for ESP in UDP. The fallback does not need that.
        """
        binds = any(each.encrypted and needs_encap(desired, each) for each in desired.networks)
        refusal = self._try_open(desired.address) if binds else ""
        error = refusal
        if refusal or not binds:
            if (steered := steered_of(desired)).lanes or _serves_fallback(desired, sas):
                error = self._try_open(desired.address, steered) or refusal
            else:
                self.close()
        if error and error != self._error:
            log.warning("cannot receive ESP in UDP", error=error)
        self._error = error
        return refusal and (
            f"cannot receive ESP in UDP: {refusal}\n"
            "Free that port (`ss -lnup` shows its owner), or use --data-path-encap auto instead of udp."
        )

    def _try_open(self, address: str, steered: Steered | None = None) -> str:
        try:
            self.open(address, steered)
        except OSError as error:
            return error.strerror or str(error)
        return ""

    def open(self, address: str, steered: Steered | None = None) -> None:
        """Open the socket at `address` in the calling thread's namespace, unless it is open. Raise OSError.

        With `steered` it receives only those packets, and takes port 4500 only if the kernel cannot
        steer. A previous socket is closed once the new one receives.
        """
        pipe = self._folder / _pipe_name(address, steered)
        if _is_held(pipe):
            return
        with ExitStack() as stack:
            link = None
            if steered is not None:
                with suppress(OSError):  # before Linux 5.9, or bpf(2) is denied
                    receiver = stack.enter_context(_encapsulating(address, 0))
                    link = steer_to(receiver, steered)
                    stack.callback(os.close, link)
            if link is None:
                receiver = stack.enter_context(_encapsulating(address, ESP_IN_UDP_PORT))
            if self._gro:
                receiver.setsockopt(socket.IPPROTO_UDP, _UDP_GRO, 1)
            self.close()
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.mkfifo(pipe, 0o600)
            self._child = _spawn_holder(pipe, receiver, address, link)
            move_out_of_worker(self._child)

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


def _pipe_name(address: str, steered: Steered | None) -> str:
    """Return the name of a holder's FIFO, which tells what its socket receives."""
    if steered is None:
        return address
    digest = f"-{sha256(repr(tuple(steered)).encode()).hexdigest()[:16]}" if any(steered) else ""
    return f"{address}-steered{digest}"


def _serves_fallback(desired: Desired, sas: Mapping[SaId, Sa]) -> bool:
    """Report whether fallback SAs are wanted, or idle ones remain that a peer may still send with."""
    states = {peer.fallback for each in desired.networks if each.encrypted for peer in each.peers}
    return any(sa.fallback for sa in sas.values()) if states == {Fallback.NONE} else bool(states)


def _encapsulating(address: str, port: int) -> socket.socket:
    receiver = socket.socket(family_of(address), socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    try:
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, port != 0)
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _MIN_BUFFER)
        receiver.setsockopt(socket.IPPROTO_UDP, _UDP_ENCAP, _ESP_IN_UDP)
        receiver.bind((address, port))
    except OSError as error:
        receiver.close()
        raise OSError(error.errno, f"UDP port {port} of {address}: {error.strerror}") from error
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


def _spawn_holder(pipe: Path, sock: socket.socket, address: str, link: int | None) -> int:
    """Start the idle process that keeps the ESP-in-UDP socket and its BPF `link` open, and return its PID.

    The process has the FIFO and the socket when this returns. It opens the FIFO for reading and writing, so
    that it sees no end of file when other writers close it.
    """
    command = [sys.executable, "-I", "-S", "-c", _HOLD, f"holds ESP in UDP at {address}"]
    actions = [
        (os.POSIX_SPAWN_DUP2, sock.fileno(), 1),
        (os.POSIX_SPAWN_OPEN, 0, str(pipe), os.O_RDWR, 0),
        (os.POSIX_SPAWN_OPEN, 2, "/dev/null", os.O_WRONLY, 0),
    ]
    if link is not None:
        actions.append((os.POSIX_SPAWN_DUP2, link, 3))
    return libc.spawn(command, actions)
