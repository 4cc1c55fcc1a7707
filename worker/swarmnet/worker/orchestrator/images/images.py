"""The images that this worker can run: one folder each below its image store, the folder's name the image's.

    NAME/rootfs/          a root filesystem as plain files, and perhaps a config.json as in an OCI image
    NAME/oci-layout ...   an OCI image layout, unpacked below the state directory when it is first used

One that is put there is seen within seconds. A name that begins with a dot is no image: what takes long to
copy can have one until it is whole. core/orchestrator/image_names.py says how a folder stands for a name
with a slash.

`host` is always there: the programs of the host.
"""

from __future__ import annotations

import json
import secrets
import shutil
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator import image_names
from swarmnet.core.text.signals import signal_of
from swarmnet.host.files import sync_folder
from swarmnet.worker.orchestrator.images import oci
from swarmnet.worker.orchestrator.images.unpacked_images import UnpackedImages
from swarmnet.worker.threads import Threads

HOST: Final = "host"
_REMOVED: Final = ".removed-"
"""How a folder is called whose files are still to be removed."""
_MOST_USERS: Final = 16 << 20
"""The limit of what an image says of its users, in letters."""
DEFAULT_PATH: Final = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True)
class User:
    """`more`: groups that it is in besides its own."""

    uid: int = 0
    gid: int = 0
    more: tuple[int, ...] = ()
    home: str = "/"


NOBODY: Final = User(65534, 65534)
"""Who runs the host's programs, unless the service names somebody: files' modes keep the rest from it."""


@dataclass(frozen=True, slots=True)
class Stored:
    """An image as it is in the store. `id`: its configuration's digest; empty for plain files."""

    name: str
    id: str
    size_bytes: int
    loaded_at_s: float


@dataclass(frozen=True, slots=True)
class Image:
    """`root` is / for the host; `command` follows `entrypoint` unless a service names another."""

    root: Path
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    variables: tuple[str, ...] = (DEFAULT_PATH,)
    workdir: str = "/"
    user: User = User()
    stop_signal: int = signal.SIGTERM
    health: types.HealthCheck = field(default_factory=types.HealthCheck)


class ImageStore:
    """Reads `store`; keeps what it unpacks in `unpacked`."""

    def __init__(self, store: Path, unpacked: Path) -> None:
        self.folder = store
        self._threads = Threads()
        self._unpacked = UnpackedImages(unpacked, self._threads)
        self._users: dict[str, Path] = {}
        """The images that tasks run on, by the tasks' ids: a folder of the store, or the files of an earlier
        worker's task."""

    def names(self) -> tuple[str, ...]:
        """What managers may place here. Blocks."""
        return (HOST, *sorted(self._folders()))

    def _folders(self) -> dict[str, Path]:
        """The images' folders, by every name of each image."""
        if not self.folder.is_dir():
            return {}
        there = {each.name: each for each in self.folder.iterdir() if not each.name.startswith(".")}
        images = {name: path for name, path in there.items() if _is_image(path)}
        folders = {image_names.untagged(image_names.name_of(name)): path for name, path in images.items()}
        folders.update((image_names.name_of(name), path) for name, path in images.items())
        folders.pop(HOST, None)
        return folders

    async def prepare(self, name: str, task_id: str) -> Image:
        """The image, ready to run and kept until `release`. NotFound; FailedPrecondition: it is damaged."""
        if name == HOST:
            return Image(Path("/"), user=NOBODY)
        there = await self._threads.run(self._folders)
        if (folder := there.get(name) or there.get(image_names.untagged(name))) is None:
            raise NotFound(
                f"no such image on this node: {name}. {_remedy(name)}",
                hint=f"This node has: {', '.join((HOST, *sorted(there)))}.",
            )
        self._users[task_id] = folder
        try:
            if await self._threads.run(_is_plain, folder):
                return await self._threads.run(_plain, folder)
            contents = await self._threads.run(oci.read, folder)
            root = await self._unpacked.provide(task_id, folder, contents)
            return await self._threads.run(_image, root, contents.config.get("config") or {})
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise FailedPrecondition(
                f"image {name} cannot be used: {error}", hint="Load it anew: `swarmnet image load`."
            ) from error

    def stored(self) -> list[Stored]:
        """What there is but the host's own files. Blocks."""
        found = []
        for folder in sorted(set(self._folders().values())):
            with suppress(FileNotFoundError):  # somebody removes it, or puts another one there
                found.append(_stored(folder))
        return found

    def put(self, layout: Path, name: str) -> None:
        """An image that is whole, in place of one of that name. InUse: tasks run on that one's very files."""
        target, plain = self.folder / image_names.folder_of(name), image_names.untagged(name)
        former = {folder for known, folder in self._folders().items() if image_names.untagged(known) == plain}
        former |= {target} if target.exists() else set()
        if any(_is_plain(each) and self._is_used(each) for each in former):
            raise _in_use(name)
        for each in former:
            self._take_away(each)
        layout.rename(target)
        sync_folder(self.folder)

    def remove(self, name: str) -> None:
        """Nobody finds it any more; `sweep` removes what it had. Blocks. NotFound, InUse."""
        there = self._folders()
        if (folder := there.get(name) or there.get(image_names.untagged(name))) is None:
            raise NotFound(f"no such image: {name}")
        if self._is_used(folder):
            raise _in_use(name)
        taken = self._take_away(folder)
        if self._is_used(folder):  # a task has come meanwhile
            taken.rename(folder)
            raise _in_use(name)

    def _take_away(self, folder: Path) -> Path:
        return folder.rename(self.folder / f"{_REMOVED}{secrets.token_hex(8)}")

    def _is_used(self, folder: Path) -> bool:
        """Whether a task has it: of this worker, or of an earlier one, of which only the files are known."""
        used = set(self._users.copy().values())  # which the event loop may change
        if folder in used or folder / "rootfs" in used:
            return True
        with suppress(OSError, ValueError, KeyError, TypeError):
            return not _is_plain(folder) and self._unpacked.root(oci.read(folder)) in used
        return False

    def hold(self, task_id: str, root: Path) -> None:
        """A task of an earlier worker runs on these files."""
        self._users[task_id] = root
        self._unpacked.hold(task_id, root)

    def release(self, task_id: str) -> None:
        """The task has ended."""
        self._users.pop(task_id, None)
        self._unpacked.release(task_id)

    async def sweep(self) -> None:
        """Remove images that were taken away, and what was unpacked of those that are gone and that no task
        runs on."""
        await self._threads.run(self._sweep_removed)
        await self._unpacked.sweep(self._keys)

    def _sweep_removed(self) -> None:
        for each in self.folder.glob(f"{_REMOVED}*"):
            shutil.rmtree(each, ignore_errors=True)

    def _keys(self) -> set[str]:
        keys = set()
        for folder in set(self._folders().values()):
            if not _is_plain(folder):
                with suppress(OSError, ValueError, KeyError, TypeError):  # it is refused when it is used
                    keys.add(oci.read(folder).key)
        return keys


def _remedy(name: str) -> str:
    """How to get it here, for whoever sees nothing but the task's error."""
    return (
        f"`docker save {name} | swarmnet image load` puts it here, with --all on every node; a worker with "
        "--docker-host pulls it"
    )


def _in_use(name: str) -> InUse:
    return InUse(f"image {name} is in use", hint="Remove its services first, or have their tasks elsewhere.")


def _stored(folder: Path) -> Stored:
    """What the store has there; of a damaged image, what can be told."""
    name, at = image_names.name_of(folder.name), folder.stat().st_mtime
    if _is_plain(folder):
        sizes = (each.lstat().st_size for each in (folder / "rootfs").rglob("*") if not each.is_dir())
        return Stored(name, "", sum(sizes), at)
    size = sum(each.stat().st_size for each in (folder / "blobs/sha256").glob("*"))
    digest = ""
    with suppress(OSError, ValueError, KeyError, TypeError):
        digest = oci.config_digest(folder)
    return Stored(name, digest, size, at)


def arguments_of(
    name: str, image: Image, entrypoint: Sequence[str], command: Sequence[str]
) -> tuple[str, ...]:
    """What a task of the image of that name runs. An entrypoint of its service's is not given the image's
    command. InvalidArgument if there is nothing to run."""
    own = () if entrypoint else image.command
    arguments = (*(entrypoint or image.entrypoint), *(command or own))
    if not arguments:
        raise InvalidArgument(
            f"image {name} has no command of its own", hint="Name one: IMAGE COMMAND [ARG...]."
        )
    return arguments


def user_of(image: Image, text: str) -> User:
    """What `user[:group]` is in the image. InvalidArgument if it has no such name."""
    return user_in(image.root, text)


def user_in(root: Path, text: str) -> User:
    """What `user[:group]` is in a task's files. InvalidArgument if they have no such name."""
    try:
        return _user(root, text)
    except ValueError as error:
        raise InvalidArgument(
            f"cannot run as {text}: {error}", hint="Use a number, or a name that it has."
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
    """https://github.com/opencontainers/image-spec/blob/main/config.md"""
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
    )


def _health(check: Mapping[str, Any]) -> types.HealthCheck:
    """https://github.com/moby/docker-image-spec has it, OCI's does not: times in nanoseconds."""
    times = {"interval": "Interval", "timeout": "Timeout", "start_period": "StartPeriod",
             "start_interval": "StartInterval"}  # fmt: skip
    health = types.HealthCheck(test=check.get("Test") or (), retries=check.get("Retries") or 0)
    for name, key in times.items():
        if (ns := check.get(key) or 0) < 0:
            raise ValueError(f"its health check has a negative {key}")
        if ns:
            getattr(health, name).FromNanoseconds(ns)
    return health


def groups_of(image: Image, names: Iterable[str]) -> list[int]:
    """InvalidArgument if it has no such group."""
    try:
        path = oci.inside(image.root, "etc/group")
        return [_number(_find(path, each), each) for each in names]
    except ValueError as error:
        raise InvalidArgument(
            f"cannot run in more groups: {error}", hint="Use a number, or a name that it has."
        ) from None


def _user(root: Path, text: str) -> User:
    """`user[:group]` by number or by name in the image's own files. ValueError if it has no such name.

    Without a group, it has its own one and those that it is listed in.
    """
    name, _, group = text.partition(":")
    users, groups = oci.inside(root, "etc/passwd"), oci.inside(root, "etc/group")
    user = _find(users, name or "0")
    uid, home = _number(user, name or "0"), (user[5:6] if user else [""])[0] or "/"
    if group:
        return User(uid, _number(_find(groups, group), group), home=home)
    listed = (each for each in _entries(groups) if user and user[0] in each[3].split(","))
    gid = int(user[3]) if user and user[3].isdecimal() else 0
    return User(uid, gid, tuple(int(each[2]) for each in listed), home)


def _entries(path: Path) -> list[list[str]]:
    """The entries of passwd or group: name, password, number, and a user's group or a group's users.
    ValueError for more than anybody needs: it is in this worker's memory."""
    if not path.is_file():
        return []
    with path.open(errors="replace", newline="\n") as file:
        text = file.read(_MOST_USERS + 1)
    if len(text) > _MOST_USERS:
        raise ValueError(f"its {path.name} is larger than {_MOST_USERS >> 20} MiB")
    entries = ([*line.split(":"), "", ""] for line in text.split("\n"))
    return [each for each in entries if len(each) > 4 and each[2].isdecimal()]


def _find(path: Path, name: str) -> list[str] | None:
    """The entry with that name or number."""
    return next((each for each in _entries(path) if name in (each[0], each[2])), None)


def _number(entry: list[str] | None, name: str) -> int:
    if entry is not None:
        return int(entry[2])
    if name.isdecimal():
        return int(name)
    raise ValueError(f"it has no user or group {name!r}")
