"""The worker's mounts of containers' network namespaces.

The worker needs its own mount because it may lack the privilege to open a path such as /proc/PID/ns/net.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple, Self

from swarmnet.core.network.datapath.desired import FOREIGN_EGRESS
from swarmnet.host.system.libc import MNT_DETACH, libc
from swarmnet.worker.network.overlay import namespaces
from swarmnet.worker.plugins.client import BadNamespace

ANY_INTERFACE: Final = "eth%d"
"""Stands for the first free name of this form, as in the kernel."""


class Mount(NamedTuple):
    """A mounted namespace, whose number is `inode`. All leases of a container share it."""

    path: str
    inode: int
    sandbox_id: str
    needs_egress: bool

    @classmethod
    def create(cls, folder: Path, inode: int, sandbox_id: str, *, needs_egress: bool) -> Self:
        """Mount the calling thread's namespace in `folder`."""
        folder.mkdir(mode=0o700, exist_ok=True)
        (path := folder / secrets.token_hex(8)).touch()
        namespaces.mount_current(path)
        return cls(str(path), inode, sandbox_id, needs_egress)

    def is_at(self, path: str) -> bool:
        return _leads_to(path, self.inode)


@contextmanager
def entered(path: str, descriptor: int | None) -> Iterator[int]:
    """Enter a container's namespace and yield its number. Raise BadNamespace if it cannot be attached."""
    try:
        host = _current_inode()
        with namespaces.in_namespace_at(path if descriptor is None else f"/proc/self/fd/{descriptor}"):
            if (inode := _current_inode()) == host:
                raise BadNamespace(f"{path} is the host's own network namespace")
            if not _leads_to(path, inode):
                raise BadNamespace(
                    f"swarmnet-worker cannot see the network namespace {path}",
                    hint="Run the worker and the runtime in the same mount and PID namespaces.",
                )
            yield inode
    except OSError as error:
        raise BadNamespace(f"cannot use {path} as a network namespace: {error.strerror}") from None


def free_interface(name: str, reserved: Collection[str] = ()) -> str:
    """Return the name for a new interface in the calling thread's namespace, or raise BadNamespace."""
    taken = {FOREIGN_EGRESS, *reserved, *(each for _, each in socket.if_nameindex())}
    if name == ANY_INTERFACE:
        return next(name % number for number in count() if name % number not in taken)
    if not re.fullmatch(r"\w[\w.-]{0,14}", name, re.ASCII):
        raise BadNamespace(
            f"invalid interface name {name!r}: it must be 1 to 15 ASCII letters, digits, "
            "underscores, dots or hyphens, and not start with a dot or hyphen",
            hint="Use a name such as eth0.",
        )
    if name in taken:
        raise BadNamespace(f"the container already has an interface {name}", hint="Use another name.")
    return name


def has_default_route() -> bool:
    routes = map(str.split, Path("/proc/thread-self/net/route").read_text().splitlines())
    return any(fields[7] == "00000000" for fields in routes)  # the netmask


def unmount(path: Path) -> None:
    """Delete a file and any mount on it."""
    libc.umount2(os.fsencode(path), MNT_DETACH)  # if a mount remains, unlink reports it
    path.unlink(missing_ok=True)


def _current_inode() -> int:
    return os.stat("/proc/thread-self/ns/net").st_ino


def _leads_to(path: str, inode: int) -> bool:
    try:
        return os.stat(path).st_ino == inode
    except PermissionError:  # a process that exists, but that the worker may not inspect
        return True
    except OSError:
        return False
