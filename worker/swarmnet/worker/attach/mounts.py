"""The worker's mounts of containers' network namespaces.

The worker needs its own mount because it may lack the privilege to open a path such as /proc/PID/ns/net.
"""

import os
import re
import secrets
import socket
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from swarmnet.core.network.datapath.desired import FOREIGN_EGRESS
from swarmnet.core.network.leases import Adapter, Egress, Mount
from swarmnet.host.system.libc import MNT_DETACH, libc
from swarmnet.worker.attach.contract import BadNamespace
from swarmnet.worker.network.overlay import namespaces


class Namespace(NamedTuple):
    """The runtime's path of a container's network namespace, and a descriptor of it if there is one."""

    path: str
    descriptor: int | None = None


class Mounts:
    """Access to containers' namespaces, with the worker's mounts in `folder`. Raises BadNamespace."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def exists(self, path: str) -> bool:
        """Report whether a namespace is mounted at a path. Docker creates an empty file first."""
        with suppress(OSError):
            return os.stat(path).st_dev == os.stat("/proc/self/ns/net").st_dev
        return False

    def leads_to(self, path: str, inode: int) -> bool:
        return _leads_to(path, inode)

    def inode_of(self, namespace: Namespace) -> int:
        with _entered(*namespace) as inode:
            return inode

    def check(
        self, namespace: Namespace, interface: str, adapter: Adapter, reserved: Collection[str] = ()
    ) -> str:
        """Return the name for a new interface, or "" if the runtime gives it one when it moves it."""
        with _entered(*namespace):
            taken = {FOREIGN_EGRESS, *reserved, *(each for _, each in socket.if_nameindex())}
        if adapter.moves_interface:
            return ""
        if not adapter.names_interface:
            return next(f"eth{number}" for number in count() if f"eth{number}" not in taken)
        _check_name(interface, taken)
        return interface

    def mount(self, namespace: Namespace, sandbox_id: str, egress: Egress) -> Mount:
        with _entered(*namespace) as inode:
            is_routed = egress is Egress.RUNTIME or (egress is not Egress.WORKER and _has_default_route())
            self._folder.mkdir(mode=0o700, exist_ok=True)
            (path := self._folder / secrets.token_hex(8)).touch()
            namespaces.mount_current(path)
        return Mount(str(path), inode, sandbox_id, not is_routed)

    def unmount(self, path: str) -> None:
        unmount(Path(path))


@contextmanager
def _entered(path: str, descriptor: int | None) -> Iterator[int]:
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


def _check_name(name: str, taken: Collection[str]) -> None:
    if not re.fullmatch(r"\w[\w.-]{0,14}", name, re.ASCII):
        raise BadNamespace(
            f"invalid interface name {name!r}: it must be 1 to 15 ASCII letters, digits, "
            "underscores, dots or hyphens, and not start with a dot or hyphen",
            hint="Use a name such as eth0.",
        )
    if name in taken:
        raise BadNamespace(f"the container already has an interface {name}", hint="Use another name.")


def _has_default_route() -> bool:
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
