"""The worker's image store, which has one directory per image, named after the image.

      NAME/rootfs/          a root file system as plain files, with an optional OCI NAME/config.json
      NAME/oci-layout ...   an OCI image layout, unpacked into the state directory on first use
      NAME@DIGEST/...       the same, pulled from a registry

A new directory is noticed within seconds. Names that begin with a dot are ignored, so a slow copy can use one
until it is complete. core/orchestrator/image_names.py defines how a slash in a name is escaped.

The image `host`, the host's own root file system, is always available.
"""

from __future__ import annotations

import json
import secrets
import shutil
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator import image_names
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.core.text.signals import signal_of
from swarmnet.host.system.files import sync_folder
from swarmnet.worker.orchestrator.images import oci
from swarmnet.worker.orchestrator.images.pulls import Pulls
from swarmnet.worker.orchestrator.images.unpacked_images import UnpackedImages
from swarmnet.worker.threads import Threads

_REMOVED: Final = ".removed-"
"""The name prefix of a directory that awaits deletion."""
_MAX_PASSWD_CHARS: Final = 16 << 20
"""The size limit of an image's passwd or group file, in characters."""
DEFAULT_PATH: Final = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True)
class User:
    """The identity that a task runs as. `groups` holds the supplementary groups."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    home: str = "/"


NOBODY: Final = User(65534, 65534)
"""The default user of the image `host`, so that file permissions protect the host's files."""


@dataclass(frozen=True, slots=True)
class StoredImage:
    """An entry of the image store. `id` is the digest of its configuration, or empty for plain files."""

    name: str
    id: str
    size_bytes: int
    loaded_at_s: float


@dataclass(frozen=True, slots=True)
class Image:
    """An image that is ready to run: its root file system (/ for `host`) and its default settings."""

    root: Path
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    variables: tuple[str, ...] = (DEFAULT_PATH,)
    workdir: str = "/"
    user: User = User()
    stop_signal: int = signal.SIGTERM
    health: types.HealthCheck = field(default_factory=types.HealthCheck)
    volumes: tuple[str, ...] = ()


HOST_IMAGE: Final = Image(Path("/"), user=NOBODY)


class ImageStore:
    """The images in the directory `store`. OCI layouts are unpacked into the directory `unpacked`."""

    def __init__(self, store: Path, unpacked: Path) -> None:
        self.folder = store
        self._threads = Threads()
        self._unpacked = UnpackedImages(unpacked, self._threads)
        self._pulls = Pulls(store, self._threads)
        self._users: dict[str, Path] = {}
        """The image that each task uses, by task id: a store directory, or the root of an adopted task."""

    def names(self) -> tuple[str, ...]:
        """Return the names of `host` and the loaded images, but not of pulled ones. This blocks."""
        return (HOST, *sorted(name for name in self._folders() if "@" not in name))

    def _folders(self) -> dict[str, Path]:
        """Return the images' directories by name, including the short form of each name."""
        if not self.folder.is_dir():
            return {}
        available = {each.name: each for each in self.folder.iterdir() if not each.name.startswith(".")}
        images = {name: path for name, path in available.items() if _is_image(path)}
        folders = {image_names.untagged(image_names.name_of(name)): path for name, path in images.items()}
        folders.update((image_names.name_of(name), path) for name, path in images.items())
        folders.pop(HOST, None)
        return folders

    def _find(self, name: str) -> Path | None:
        """Return the directory of the loaded image with this name, or else of its latest pull, or None."""
        available = self._folders()
        if loaded := available.get(name) or available.get(image_names.untagged(name)):
            return loaded
        pulled = (folder for stored, folder in available.items() if image_names.refers_to(name, stored))
        return max(pulled, key=lambda each: each.stat().st_mtime, default=None)

    async def prepare(
        self, name: str, task_id: str, auth: bytes = b"", progress: Callable[[str], None] = lambda _: None
    ) -> Image:
        """Pull and unpack an image if needed and return it, reserved for the task until `release`.

        `auth` is a serialized RegistryAuth. Raise FailedPrecondition if the image is unavailable or corrupt.
        """
        if name == HOST:
            return HOST_IMAGE
        if (folder := await self._threads.run(self._find, name)) is None:
            await self._pulls.pull(name, auth, progress)
            if (folder := await self._threads.run(self._find, name)) is None:
                raise FailedPrecondition(f"image {name} is missing from the store after its pull")
        self._users[task_id] = folder
        try:
            if await self._threads.run(_is_plain, folder):
                return await self._threads.run(_plain, folder)
            contents = await self._threads.run(oci.read, folder)
            root = await self._unpacked.provide(task_id, folder, contents)
            return await self._threads.run(_image, root, contents.config.get("config") or {})
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise FailedPrecondition(
                f"image {name} cannot be used: {error}", hint="Load it again with `swarmnet image load`."
            ) from error

    def stored(self) -> list[StoredImage]:
        """List the images in the store, without `host`. This blocks."""
        found = []
        for folder in sorted(set(self._folders().values())):
            with suppress(FileNotFoundError):  # removed or replaced concurrently
                found.append(_stored(folder))
        return found

    def put(self, layout: Path, name: str) -> None:
        """Move a complete OCI layout into the store, replacing any image of the same name.

        Raise InUse if the old image consists of plain files that tasks are running on.
        """
        target, plain = self.folder / image_names.folder_of(name), image_names.untagged(name)
        replaced = {
            folder for known, folder in self._folders().items() if image_names.untagged(known) == plain
        }
        replaced |= {target} if target.exists() else set()
        if any(_is_plain(each) and self._is_used(each) for each in replaced):
            raise _in_use(name)
        for each in replaced:
            self._mark_removed(each)
        layout.rename(target)
        sync_folder(self.folder)

    def remove(self, name: str) -> None:
        """Rename an image for `sweep` to delete. Raise NotFound or InUse. This blocks."""
        if (folder := self._find(name)) is None:
            raise NotFound(f"no such image: {name}")
        if self._is_used(folder):
            raise _in_use(name)
        renamed = self._mark_removed(folder)
        if self._is_used(folder):  # a task started using it in the meantime
            renamed.rename(folder)
            raise _in_use(name)

    def _mark_removed(self, folder: Path) -> Path:
        return folder.rename(self.folder / f"{_REMOVED}{secrets.token_hex(8)}")

    def _is_used(self, folder: Path) -> bool:
        """Report whether a task uses the image. For an adopted task, only its root path is known."""
        used = set(self._users.copy().values())  # copied, because the event loop may change it
        if folder in used or folder / "rootfs" in used:
            return True
        with suppress(OSError, ValueError, KeyError, TypeError):
            return not _is_plain(folder) and self._unpacked.root(oci.read(folder)) in used
        return False

    def hold(self, task_id: str, root: Path) -> None:
        """Reserve the image at `root` for an adopted task."""
        self._users[task_id] = root
        self._unpacked.hold(task_id, root)

    def release(self, task_id: str) -> None:
        """Release the image of a task that has ended."""
        self._users.pop(task_id, None)
        self._unpacked.release(task_id)

    async def sweep(self) -> None:
        """Delete removed images, and the unpacked copies that belong to no stored image and no task."""
        await self._threads.run(self._sweep_removed)
        await self._unpacked.sweep(self._keys)

    def _sweep_removed(self) -> None:
        for each in self.folder.glob(f"{_REMOVED}*"):
            shutil.rmtree(each, ignore_errors=True)

    def _keys(self) -> set[str]:
        keys = set()
        for folder in set(self._folders().values()):
            if not _is_plain(folder):
                with suppress(OSError, ValueError, KeyError, TypeError):  # `prepare` reports a corrupt image
                    keys.add(oci.read(folder).key)
        return keys


def _in_use(name: str) -> InUse:
    return InUse(f"image {name} is in use", hint="Remove its services first, or drain this node.")


def _stored(folder: Path) -> StoredImage:
    """Describe the image in a store directory. The id of a corrupt image is empty."""
    name, at = image_names.name_of(folder.name), folder.stat().st_mtime
    if _is_plain(folder):
        sizes = (each.lstat().st_size for each in (folder / "rootfs").rglob("*") if not each.is_dir())
        return StoredImage(name, "", sum(sizes), at)
    size = sum(each.stat().st_size for each in (folder / "blobs/sha256").glob("*"))
    digest = ""
    with suppress(OSError, ValueError, KeyError, TypeError):
        digest = oci.config_digest(folder)
    return StoredImage(name, digest, size, at)


def arguments_of(
    name: str, image: Image, entrypoint: Sequence[str], command: Sequence[str]
) -> tuple[str, ...]:
    """Combine the service's entrypoint and command with the image's into the task's argument list.

    An entrypoint set by the service discards the image's command. Raise InvalidArgument if the result is
    empty.
    """
    own = () if entrypoint else image.command
    arguments = (*(entrypoint or image.entrypoint), *(command or own))
    if not arguments:
        raise InvalidArgument(
            f"image {name} has no command of its own", hint="Specify one: IMAGE COMMAND [ARG...]."
        )
    return arguments


def user_in(root: Path, text: str) -> User:
    """Resolve `user[:group]` in a root file system. Raise InvalidArgument if a name is unknown."""
    try:
        return _user(root, text)
    except ValueError as error:
        raise InvalidArgument(
            f"cannot run as {text}: {error}", hint="Use a numeric id, or a name that the image defines."
        ) from None


def _is_image(folder: Path) -> bool:
    return _is_plain(folder) or oci.is_layout(folder)


def _is_plain(folder: Path) -> bool:
    return (folder / "rootfs").is_dir()


def _plain(folder: Path) -> Image:
    return _image(folder / "rootfs", _read_config(folder / "config.json"))


def _read_config(path: Path) -> Mapping[str, Any]:
    if not path.exists():
        return {}
    config: Mapping[str, Any] = json.loads(path.read_bytes()).get("config") or {}
    return config


def _image(root: Path, config: Mapping[str, Any]) -> Image:
    """Build an Image from an OCI image configuration
    (https://github.com/opencontainers/image-spec/blob/main/config.md).
    """
    variables = tuple(config.get("Env") or ())
    if not any(each.startswith("PATH=") for each in variables):
        variables = (DEFAULT_PATH, *variables)
    return Image(
        root=root,
        entrypoint=tuple(config.get("Entrypoint") or ()),
        command=tuple(config.get("Cmd") or ()),
        variables=variables,
        workdir=config.get("WorkingDir") or "/",
        user=_user(root, config.get("User") or ""),
        stop_signal=signal_of(config.get("StopSignal") or "SIGTERM"),
        health=_health(config.get("Healthcheck") or {}),
        volumes=tuple(config.get("Volumes") or ()),
    )


def _health(check: Mapping[str, Any]) -> types.HealthCheck:
    """Convert an image's Healthcheck, whose times are in nanoseconds. The field is a Docker extension of OCI
    (https://github.com/moby/docker-image-spec).
    """
    times = {"interval": "Interval", "timeout": "Timeout", "start_period": "StartPeriod",
             "start_interval": "StartInterval"}  # fmt: skip
    health = types.HealthCheck(test=check.get("Test") or (), retries=check.get("Retries") or 0)
    for name, key in times.items():
        if (ns := check.get(key) or 0) < 0:
            raise ValueError(f"the image's health check has a negative {key}")
        if ns:
            getattr(health, name).FromNanoseconds(ns)
    return health


def groups_of(image: Image, names: Iterable[str]) -> list[int]:
    """Resolve group names or numbers in the image. Raise InvalidArgument if a name is unknown."""
    try:
        path = oci.resolve_in_root(image.root, "etc/group")
        return [_number(_find(path, each), each) for each in names]
    except ValueError as error:
        raise InvalidArgument(
            f"cannot add groups: {error}", hint="Use a numeric id, or a name that the image defines."
        ) from None


def _user(root: Path, text: str) -> User:
    """Resolve `user[:group]` with the image's passwd and group files. Raise ValueError for an unknown name.

    Without an explicit group, the user gets its primary and supplementary groups.
    """
    name, _, group = text.partition(":")
    users, groups = oci.resolve_in_root(root, "etc/passwd"), oci.resolve_in_root(root, "etc/group")
    user = _find(users, name or "0")
    uid, home = _number(user, name or "0"), (user[5:6] if user else [""])[0] or "/"
    if group:
        return User(uid, _number(_find(groups, group), group), home=home)
    listed = (each for each in _entries(groups) if user and user[0] in each[3].split(","))
    gid = int(user[3]) if user and user[3].isdecimal() else 0
    return User(uid, gid, tuple(int(each[2]) for each in listed), home)


def _entries(path: Path) -> list[list[str]]:
    """Parse a passwd or group file into rows of name, password, id, and primary group or members.

    Raise ValueError for an oversized file, which would use up the worker's memory.
    """
    if not path.is_file():
        return []
    with path.open(errors="replace", newline="\n") as file:
        text = file.read(_MAX_PASSWD_CHARS + 1)
    if len(text) > _MAX_PASSWD_CHARS:
        raise ValueError(f"the image's {path.name} file is larger than {_MAX_PASSWD_CHARS >> 20} MiB")
    entries = ([*line.split(":"), "", ""] for line in text.split("\n"))
    return [each for each in entries if len(each) > 4 and each[2].isdecimal()]


def _find(path: Path, name: str) -> list[str] | None:
    """Return the passwd or group entry with the given name or id, or None."""
    return next((each for each in _entries(path) if name in (each[0], each[2])), None)


def _number(entry: list[str] | None, name: str) -> int:
    if entry is not None:
        return int(entry[2])
    if name.isdecimal():
        return int(name)
    raise ValueError(f"the image has no user or group {name!r}")
