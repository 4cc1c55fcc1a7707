"""systemd integration: status notifications (sd_notify(3)) and the file descriptor store."""

import os
import socket
from collections.abc import MutableMapping, Sequence
from typing import Final

_FIRST: Final = 3
"""SD_LISTEN_FDS_START: sd_listen_fds(3)."""


def notify(state: str, descriptors: Sequence[int] = ()) -> None:
    """Send a state such as `READY=1` to systemd, if NOTIFY_SOCKET is set. Raise OSError on failure."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.connect(f"\0{address[1:]}" if address.startswith("@") else address)
        socket.send_fds(sender, [state.encode()], list(descriptors))


def store_descriptors(name: str, descriptors: Sequence[int]) -> None:
    """Store descriptors in systemd under `name`, so that they stay open across a restart of this daemon."""
    notify(f"FDSTORE=1\nFDPOLL=0\nFDNAME={name}", descriptors)


def remove_descriptors(name: str) -> None:
    """Remove the descriptors stored under `name` from systemd's store."""
    notify(f"FDSTOREREMOVE=1\nFDNAME={name}")


def inherited_descriptors(environment: MutableMapping[str, str], first: int = _FIRST) -> dict[str, list[int]]:
    """Return the descriptors that systemd passed to this process, by name, and make them close-on-exec.

    This removes the LISTEN_* variables from `environment`, so a second call returns nothing.
    """
    pid, count = environment.pop("LISTEN_PID", ""), environment.pop("LISTEN_FDS", "0")
    names = environment.pop("LISTEN_FDNAMES", "").split(":")
    sockets: dict[str, list[int]] = {}
    if pid == str(os.getpid()):
        for at in range(int(count)):
            os.set_inheritable(first + at, False)
            sockets.setdefault(names[at] if at < len(names) else "", []).append(first + at)
    return sockets
