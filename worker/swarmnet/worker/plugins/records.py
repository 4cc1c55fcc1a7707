"""The records of external containers. They are in the run directory, and so outlast the worker but no reboot.

    containers/ID        a bind mount of the container's network namespace
    containers/ID.json   its record, written once it is attached

The worker needs its own mount because it may lack the privilege to open a path such as /proc/PID/ns/net.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple, Self

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.desired import ForeignNamespace
from swarmnet.host.system.files import replace_file
from swarmnet.host.system.libc import MNT_DETACH, libc
from swarmnet.worker.network.overlay import namespaces
from swarmnet.worker.plugins.client import BadNamespace


class Key(NamedTuple):
    """A runtime's identifier of an attachment. `owner` names the plugin and its network configuration."""

    owner: str
    container_id: str
    interface: str


@dataclass(slots=True)
class Record:
    """An external container. `path` is the runtime's path of its namespace, whose number is `inode`."""

    key: Key
    path: str
    inode: int
    namespace: ForeignNamespace
    network: str
    names: list[str]
    endpoint_id: str = ""

    @classmethod
    def create(
        cls, folder: Path, key: Key, descriptor: int, *, path: str, network: str, names: list[str]
    ) -> Self:
        """Validate and mount the namespace that is open as `descriptor`. The record is not saved yet."""
        if not re.fullmatch(r"\w[\w.-]{0,14}", key.interface, re.ASCII):
            raise BadNamespace(
                f"invalid interface name {key.interface!r}: it must be 1 to 15 ASCII letters, digits, "
                "underscores, dots or hyphens, and not start with a dot or hyphen",
                hint="Use a name such as eth0.",
            )
        mount, inode = folder / secrets.token_hex(8), os.fstat(descriptor).st_ino
        if inode == os.stat("/proc/self/ns/net").st_ino:
            raise BadNamespace(f"{path} is the host's own network namespace")
        if not _leads_to(path, inode):
            raise BadNamespace(
                f"swarmnet-worker cannot see the network namespace {path}",
                hint="Run the worker and the runtime in the same mount and PID namespaces.",
            )
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            with namespaces.in_namespace_at(f"/proc/self/fd/{descriptor}"):
                _check_unused(key.interface)
                namespace = ForeignNamespace(str(mount), key.interface, not _has_default_route())
                mount.touch()
                namespaces.mount_current(mount)
        except OSError as error:
            raise BadNamespace(f"cannot use {path} as a network namespace: {error.strerror}") from None
        return cls(key, path, inode, namespace, network, names)

    def save(self) -> None:
        replace_file(Path(f"{self.namespace.path}.json"), json.dumps(asdict(self)).encode(), durable=False)

    def remove(self) -> None:
        Path(f"{self.namespace.path}.json").unlink(missing_ok=True)
        _remove_mount(Path(self.namespace.path))

    def is_alive(self) -> bool:
        """Report whether the runtime still has the container's namespace."""
        return _leads_to(self.path, self.inode)


def load(folder: Path) -> list[Record]:
    """Return the saved records, and remove what an interrupted attachment or a reboot left behind."""
    records, kept = [], set()
    for file in folder.glob("*.json"):
        if os.path.ismount(file.with_suffix("")):
            fields = json.loads(file.read_bytes())
            fields |= {"key": Key(*fields["key"]), "namespace": ForeignNamespace(**fields["namespace"])}
            records.append(Record(**fields))
            kept |= {file, file.with_suffix("")}
    for file in set(folder.glob("*")) - kept:
        _remove_mount(file)
    return records


def erase(folder: Path) -> None:
    """Remove all records and their mounts."""
    for file in list(folder.glob("*")):
        _remove_mount(file)


def second_network_error() -> FailedPrecondition:
    return FailedPrecondition(
        "the container is already on a swarmnet or Docker network, and can be on only one",
        hint="Disconnect it first, or add the services that it needs to its network.",
    )


def _remove_mount(path: Path) -> None:
    libc.umount2(os.fsencode(path), MNT_DETACH)  # if a mount remains, unlink reports it
    path.unlink(missing_ok=True)


def _leads_to(path: str, inode: int) -> bool:
    try:
        return os.stat(path).st_ino == inode
    except PermissionError:  # a process that exists, but that the worker may not inspect
        return True
    except OSError:
        return False


def _check_unused(interface: str) -> None:
    """Raise if the calling thread's namespace has a DNS resolver, or `interface` is taken or reserved."""
    if namespaces.has_resolver():
        raise second_network_error()
    if interface in {namespaces.FOREIGN_EGRESS, *(name for _, name in socket.if_nameindex())}:
        raise BadNamespace(f"the container already has an interface {interface}", hint="Use another name.")


def _has_default_route() -> bool:
    routes = map(str.split, Path("/proc/thread-self/net/route").read_text().splitlines())
    return any(fields[7] == "00000000" for fields in routes)  # the netmask
