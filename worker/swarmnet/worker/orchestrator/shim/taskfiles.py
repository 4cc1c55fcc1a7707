"""A task's mounts, and its secrets and configs as files on a tmpfs of its own: for shims.

Sources are opened before the task has left the host's files, targets are resolved after that, inside of the
task's root: no link in an image leads to anything of the host. What secrets hold goes from the worker's
memory file to the tmpfs inside of the kernel; this process never reads it.
"""

from __future__ import annotations

import errno
import os
from _ctypes import get_errno

from swarmnet.host.libc import MNT_DETACH, check, libc, numbers
from swarmnet.worker.orchestrator.shim import bencode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

_SYS_OPEN_TREE = 428
_SYS_MOVE_MOUNT = 429
_SYS_FSOPEN = 430
_SYS_FSCONFIG = 431
_SYS_FSMOUNT = 432
_SYS_OPENAT2 = 437
_SYS_MOUNT_SETATTR = 442
_AT_FDCWD = -100
_AT_EMPTY_PATH = 0x1000
_AT_RECURSIVE = 0x8000
_OPEN_TREE_CLONE = 1
_O_CLOEXEC = 0o2000000
_RESOLVE_NO_SYMLINKS = 4
_MOVE_MOUNT_F_EMPTY_PATH = 4
_MOVE_MOUNT_T_SYMLINKS = 16
_FSCONFIG_SET_FLAG = 0
_FSCONFIG_SET_STRING = 1
_FSCONFIG_CMD_CREATE = 6
_RDONLY, _NOSUID, _NODEV, _NOEXEC = 1, 2, 4, 8
_ATTRIBUTES = {
    "ro": _RDONLY,
    "nosuid": 0,
    "nodev": 0,
    "noexec": _NOEXEC,
    "noatime": 0x10,
    "defaults": 0,
    "rw": 0,
}
"""Options of mount(8) that are none of the file system's."""
_MS_PRIVATE, _MS_SLAVE = 1 << 18, 1 << 19

_SHELF = b"/proc"
"""This folder is there in every task, and not needed for a moment."""

FILES_FD = 6
"""The memory file with what secrets and configs hold, one after the other."""


def encode_mount(
    kind: str, source: str, target: str, *, read_only: bool, options: str = "", exact: bool = False
) -> str:
    """`exact`: somebody looked at what the source is, and no link that comes there later is followed."""
    return _encode(kind, source, target, int(read_only), options, int(exact))


def encode_file(target: str, size: int, mode: int, uid: int, gid: int) -> str:
    return _encode(target, size, mode, uid, gid)


def _encode(*fields: str | int) -> str:
    return os.fsdecode(bencode.encode(fields))


def _decode(text: str) -> list[Any]:
    if text.startswith("l"):
        found: list[Any] = bencode.decode(os.fsencode(text))
        return found
    return text.split("\x01")  # by a 0.1.0 worker, whose files were upgraded while it ran


class Belongings:
    """All mounts and files of a task: opened on the host's files, placed where the task will be.

    It is made in the host's network, over which file systems of other hosts come, and while what the host
    mounts can still be followed.
    """

    def __init__(self, mounts: Sequence[str], files: Sequence[str]) -> None:
        self._mounts = [Mount(*_decode(each)) for each in mounts]
        self._files = [File(*_decode(each)) for each in files]

    def open(self) -> None:
        """All others, once nothing that is mounted later comes along."""
        for mount in self._mounts:
            mount.open()

    def place(self, *, on_host: bool) -> None:
        make = make_on_host if on_host else make_in_image
        for mount in sorted(self._mounts, key=lambda each: os.path.realpath(each.target)):
            mount.place(make)
        if self._files:
            place_files(self._files, FILES_FD, make, [os.path.realpath(each.target) for each in self._mounts])
            os.close(FILES_FD)


class Mount:
    """`kind` is bind, follow for one with what is mounted there later, or that of a file system, which alone
    has `options`: `size=...,mode=...`. `exact`: see `encode_mount`; release 0.1.0 omits it."""

    def __init__(
        self, kind: str, source: str, target: str, read_only: int | str, options: str, *exact: int
    ) -> None:
        self.target = target
        self._is_exact = any(exact)
        self._kind, self._source, self._options = kind, source, options
        self._attributes = _NODEV | (_RDONLY if read_only else 0)
        self._tree = -1
        if kind != "bind":
            self.open()

    def open(self) -> None:
        """Again is harmless."""
        if self._tree >= 0:
            return
        if self._kind in ("bind", "follow"):
            self._tree = (_open_exactly if self._is_exact else _open_with_links)(self._source)
        else:
            self._tree = _file_system(self._kind, self._source, self._options)
        self._is_folder = os.path.isdir(f"/proc/self/fd/{self._tree}")
        _set_attributes(self._tree, self._attributes, _MS_SLAVE if self._kind == "follow" else _MS_PRIVATE)

    def place(self, make: Callable[[str, bool], None]) -> None:
        """`make` sees to it that there is something to mount it on: (path, whether it is a folder)."""
        make(self.target, self._is_folder)
        _move(self._tree, self.target)


class File:
    """One of the files in the memory file, where they follow each other."""

    def __init__(self, target: str, size: int, mode: int, uid: int, gid: int) -> None:
        self.target, self.size, self.mode = target, int(size), int(mode)
        self.owner = int(uid), int(gid)


def place_files(
    files: Sequence[File], memory: int, make: Callable[[str, bool], None], mounted: Sequence[str] = ()
) -> None:
    """A folder that is not there yet, or is below /run, becomes a tmpfs with its files.

    Elsewhere each file is put in its place by itself, as it is where a tmpfs would hide what is `mounted`.
    """
    folders: dict[str, list[tuple[File, int]]] = {}
    offset = 0
    for file in files:
        folder = os.path.realpath(os.path.dirname(file.target))  # else /var/run/secrets covers /run/secrets
        own = folder.startswith("/run/") and not any(_meet(folder, each) for each in mounted)
        together = own or not os.path.isdir(folder)
        folders.setdefault(folder if together else file.target, []).append((file, offset))
        offset += file.size
    for target, inside in sorted(folders.items()):
        tree = _tmpfs("mode=755")
        for file, start in inside:
            _write(tree, file, memory, start)
        for below in (each for each in folders if each.startswith(f"{target}/")):
            _make_folders(tree, below[len(target) + 1 :])
        _set_attributes(tree, _RDONLY | _NOSUID | _NODEV | _NOEXEC)
        alone = target == inside[0][0].target
        make(target, not alone)
        _move(_one_of(tree, os.path.basename(target)) if alone else os.dup(tree), target)
        os.close(tree)


def _meet(folder: str, mounted: str) -> bool:
    """Whether one of these is the other one, or in it. A task's whole /run is no reason to share folders."""
    one, other = f"{folder}/", f"{mounted}/"
    return mounted != "/run" and (one.startswith(other) or other.startswith(one))


def _one_of(tree: int, name: str) -> int:
    """A mount of one file. Kernels before 6.15 make it only of a tree that is mounted somewhere itself."""
    _call(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, _SHELF, _MOVE_MOUNT_F_EMPTY_PATH)
    try:
        return _open_tree(tree, name)
    finally:
        check(libc.umount2(_SHELF, MNT_DETACH), "umount2")


def _write(folder: int, file: File, memory: int, offset: int) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    target = os.open(os.path.basename(file.target), flags, 0o600, dir_fd=folder)
    left = file.size
    while left:
        sent = os.sendfile(target, memory, offset + file.size - left, left)
        if not sent:
            raise OSError(5, f"{file.target}: its content ended too soon")
        left -= sent
    os.fchown(target, *file.owner)
    os.fchmod(target, file.mode)
    os.close(target)


def _make_folders(tree: int, path: str) -> None:
    """Makes folders for what is mounted in a tree that is read-only by then."""
    folder = ""
    for part in path.split("/"):
        folder = os.path.join(folder, part)
        if not os.access(folder, os.F_OK, dir_fd=tree):
            os.mkdir(folder, dir_fd=tree)


def _tmpfs(options: str) -> int:
    return _file_system("tmpfs", "tmpfs", options)


def _file_system(kind: str, source: str, options: str) -> int:
    """A file system that is mounted nowhere yet. OSError with the kernel's own words, where it has some."""
    context, attributes = -1, _NOSUID | _NODEV
    try:
        context = _call(_SYS_FSOPEN, kind.encode(), 1)
        _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, b"source", os.fsencode(source), 0)
        for option in filter(None, options.split(",")):
            name, equals, value = option.partition("=")
            if not equals and name in _ATTRIBUTES:
                attributes |= _ATTRIBUTES[name]
            elif equals:
                _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, name.encode(), os.fsencode(value), 0)
            else:
                _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_FLAG, name.encode(), None, 0)
        _call(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return _call(_SYS_FSMOUNT, context, 1, attributes)
    except OSError as error:
        unknown = context < 0 and error.errno == errno.ENODEV
        why = f"the node's kernel has no file system {kind}" if unknown else _said(context) or error.strerror
        raise OSError(error.errno, f"cannot mount {kind} {source}: {why}") from None
    finally:
        if context >= 0:
            os.close(context)


def _said(context: int) -> str:
    """What the kernel said last of what went wrong."""
    lines = []
    try:
        while context >= 0:
            lines.append(os.read(context, 1024).decode(errors="replace")[2:].strip())
    except OSError:  # no more
        pass
    return lines[-1] if lines else ""


def _open_with_links(path: str) -> int:
    return _open_tree(_AT_FDCWD, path, _AT_RECURSIVE)


def _open_exactly(path: str) -> int:
    how = numbers(8, os.O_PATH | _O_CLOEXEC, 0, _RESOLVE_NO_SYMLINKS)
    try:
        try:  # what is mounted when somebody looks comes only by a path that goes on
            found = _call(_SYS_OPENAT2, _AT_FDCWD, os.fsencode(f"{path}/."), how, len(how))
        except NotADirectoryError:
            found = _call(_SYS_OPENAT2, _AT_FDCWD, os.fsencode(path), how, len(how))
    except OSError as error:
        why = "a link came there meanwhile" if error.errno == errno.ELOOP else error.strerror
        raise OSError(error.errno, f"cannot mount {path}: {why}") from None
    try:
        return _open_tree(found, "", _AT_EMPTY_PATH | _AT_RECURSIVE)
    finally:
        os.close(found)


def _open_tree(folder: int, path: str, flags: int = 0) -> int:
    try:
        return _call(_SYS_OPEN_TREE, folder, os.fsencode(path), _OPEN_TREE_CLONE | _O_CLOEXEC | flags)
    except OSError as error:
        raise OSError(error.errno, f"cannot mount {path}: {error.strerror}") from None


def _set_attributes(tree: int, attributes: int, propagation: int = 0) -> None:
    """Sets attributes of what is mounted there, and of what is mounted below it."""
    wanted = numbers(8, attributes, 0, propagation, 0)
    _call(_SYS_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH | _AT_RECURSIVE, wanted, len(wanted))


def _move(tree: int, target: str) -> None:
    """Mounts the tree where the target leads: /var/run is a link in most images."""
    flags = _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_SYMLINKS
    try:
        _call(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), flags)
    except OSError as error:
        raise OSError(error.errno, f"cannot mount at {target}: {error.strerror}") from None
    os.close(tree)


def make_in_image(path: str, is_folder: bool) -> None:
    """Something to mount on, in the root of this process, which is read-only but for this moment."""
    if os.path.exists(path):
        return
    _change_root(clear=_RDONLY)
    try:
        _make(path, is_folder)
    finally:
        _change_root(set_=_RDONLY)


def make_on_host(path: str, is_folder: bool) -> None:
    """Makes it only in the folders that are the task's own: /var/run is one of them on most hosts."""
    if os.path.exists(path):
        return
    real = os.path.realpath(path)
    if not real.startswith(("/run/", "/tmp/")):  # noqa: S108 - nobody else has it
        raise OSError(2, f"cannot mount at {path}: the host has none, and gets none; use a target below /run")
    _make(real, is_folder)


def _make(path: str, is_folder: bool) -> None:
    os.makedirs(path if is_folder else os.path.dirname(path), exist_ok=True)
    if not is_folder:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644))


def _change_root(set_: int = 0, clear: int = 0) -> None:
    wanted = numbers(8, set_, clear, 0, 0)
    _call(_SYS_MOUNT_SETATTR, _AT_FDCWD, b"/", 0, wanted, len(wanted))


def _call(number: int, *arguments: object) -> int:
    result: int = libc.syscall(number, *arguments)
    if result < 0:
        error = get_errno()
        raise OSError(error, os.strerror(error))
    return result
