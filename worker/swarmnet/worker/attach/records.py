"""The leases of other runtimes' containers, and their files.

    RUN_DIR/containers/NAME         a bind mount of a container's network namespace
    RUN_DIR/containers/HASH.lease   a lease
    RUN_DIR/detached/*.json         the key of a lease that a plugin detached while the worker was stopped
    STATE_DIR/leases.json           a copy of all leases, which is read only after a reboot

The copy is written in the background, so a slow or full disk holds up no container.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import structlog

from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import LocalEndpoint
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.system.files import replace_file
from swarmnet.worker.attach.mounts import Mount, unmount
from swarmnet.worker.compat import legacy_attachments

log = structlog.get_logger()


class Key(NamedTuple):
    """A runtime's identifier of a lease. `owner` names the adapter and its network configuration."""

    owner: str
    container_id: str
    interface: str


class Namespace(NamedTuple):
    """The runtime's path of a container's network namespace, and a descriptor of it if there is one."""

    path: str
    descriptor: int | None = None


@dataclass(frozen=True, slots=True)
class Request:
    """A request to attach a namespace to a network. An empty `address` means any."""

    key: Key
    namespace: Namespace
    network: str
    interface: str
    names: Sequence[str]
    address: str = ""
    ports: tuple[HostPort, ...] = ()


@dataclass(slots=True)
class Lease:
    """A container's address on one network. It is reserved, then connected, then retained for a restart."""

    key: Key
    id: str
    network: str
    endpoint: LocalEndpoint
    """As last granted. A record of 0.3.0 has no addresses until the first assignment."""
    names: tuple[str, ...]
    is_fixed: bool = False
    is_retained: bool = False
    note: str = ""
    """Data of the adapter."""
    mount: Mount | None = None
    """None unless the lease is connected."""
    path: str = ""
    interface: str = ""
    position: int = 0
    """Orders the leases of one namespace by the time of their connection."""
    ports: tuple[HostPort, ...] = ()

    @property
    def sandbox_id(self) -> str:
        return self.mount.sandbox_id if self.mount else ""

    def has_vanished(self) -> bool:
        """Report whether the lease is connected to a namespace that the runtime no longer has."""
        return self.mount is not None and not self.mount.is_at(self.path)

    def disconnect(self) -> None:
        self.mount, self.path, self.ports = None, "", ()


class Records:
    """The saved leases. `folder` is in the run directory."""

    def __init__(self, folder: Path, state_dir: Path) -> None:
        self.folder, self._copy = folder, _copy_in(state_dir)
        self._saved: dict[Key, str] = {}
        self._writer = BackgroundWriter[tuple[str, ...]](self._write_copy, ())

    def load(self) -> list[Lease]:
        """Return the saved leases, and remove what an interrupted attachment or a reboot left behind."""
        found: list[Lease] = []
        if not self.folder.exists():
            with _reading(self._copy):
                found += map(_decode, json.loads(self._copy.read_bytes()))
        for file in self.folder.glob("*.json"):
            with _reading(file):
                found.append(_decode(legacy_attachments.convert_record(json.loads(file.read_bytes()))))
        for file in self.folder.glob("*.lease"):
            with _reading(file):
                found.append(_decode(json.loads(file.read_bytes())))
        leases = list({each.key: each for each in found}.values())
        try:
            for lease in leases:
                if lease.mount is not None and not os.path.ismount(lease.mount.path):
                    lease.disconnect()
                    lease.is_retained = True
            for lease in leases:
                self.save(lease)
        except ResourceExhausted:  # the old files are still needed
            return leases
        kept = {self._file(each.key) for each in leases} | {Path(e.mount.path) for e in leases if e.mount}
        for file in set(self.folder.glob("*")) - kept:
            unmount(file)
        return leases

    def save(self, lease: Lease) -> None:
        """Save a lease. Raise ResourceExhausted if the run directory cannot be written."""
        fields, endpoint = asdict(lease), lease.endpoint
        fields["endpoint"] = endpoint.network_id, endpoint.addresses, endpoint.mac
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            replace_file(self._file(lease.key), json.dumps(fields).encode(), durable=False)
        except OSError as error:
            raise ResourceExhausted(
                f"cannot save the container's lease in {self.folder}: {error.strerror}",
                hint="Free some space there, and try again.",
            ) from None
        rebooted = {name: fields[name] for name in ("key", "id", "network", "endpoint", "names", "note")}
        self._saved[lease.key] = json.dumps(rebooted | {"is_retained": True})

    def remove(self, key: Key) -> None:
        self._file(key).unlink(missing_ok=True)
        self._saved.pop(key, None)

    def update_copy(self) -> None:
        """Start writing the copy for a reboot, unless it is up to date."""
        self._writer.keep(tuple(self._saved.values()))

    def take_detached(self) -> list[Key]:
        """Return and forget the keys that plugins have detached without the worker."""
        keys = []
        for file in self.folder.with_name("detached").glob("*.json"):
            with _reading(file):
                keys.append(Key(*map(str, json.loads(file.read_bytes()))))
            file.unlink(missing_ok=True)
        return keys

    async def close(self) -> None:
        await self._writer.close()

    def _file(self, key: Key) -> Path:
        return self.folder / f"{hashlib.sha256(json.dumps(key).encode()).hexdigest()[:32]}.lease"

    def _write_copy(self, leases: tuple[str, ...]) -> None:
        replace_file(self._copy, f"[{','.join(leases)}]".encode())


def erase(folder: Path, state_dir: Path) -> None:
    """Remove all leases and their mounts."""
    for file in list(folder.glob("*")):
        unmount(file)
    with suppress(OSError):  # no other swarm grants these leases
        _copy_in(state_dir).unlink()


def _copy_in(state_dir: Path) -> Path:
    return state_dir / "leases.json"


def _decode(fields: dict[str, Any]) -> Lease:
    network_id, addresses, mac = fields["endpoint"]
    return replace(
        Lease(**fields),
        key=Key(*fields["key"]),
        endpoint=LocalEndpoint(network_id, tuple(addresses), mac, b""),
        names=tuple(fields["names"]),
        mount=Mount(*fields["mount"]) if fields.get("mount") else None,
        ports=tuple(HostPort(**e | {"allow_from": tuple(e["allow_from"])}) for e in fields.get("ports", ())),
    )


@contextmanager
def _reading(file: Path) -> Iterator[None]:
    """Skip a missing or damaged file, which must not keep the worker from starting."""
    try:
        yield
    except FileNotFoundError:
        pass
    except (OSError, ValueError, TypeError, KeyError) as error:
        log.warning("ignoring an unreadable lease file", path=str(file), error=str(error))
