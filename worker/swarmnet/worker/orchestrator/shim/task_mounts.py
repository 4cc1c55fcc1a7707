"""Setup of a task's mounts, and of its secrets and configs as files on a private tmpfs.

Sources are opened before the task leaves the host's root, and targets are resolved afterwards inside the
task's root, so a symbolic link in an image cannot lead to the host. The kernel copies secrets from the
worker's memfd to the tmpfs; this process never reads them.
"""

import errno
import os
from _ctypes import get_errno

from swarmnet.host.system.libc import MNT_DETACH, check, libc, numbers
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
_RESOLVE_NO_MAGICLINKS, _RESOLVE_NO_SYMLINKS, _RESOLVE_BENEATH = 2, 4, 8
_LOOKUP_ATTEMPTS = 100
_MOVE_MOUNT_F_EMPTY_PATH = 4
_MOVE_MOUNT_T_SYMLINKS = 16
_FSCONFIG_SET_FLAG = 0
_FSCONFIG_SET_STRING = 1
_FSCONFIG_CMD_CREATE = 6
_RDONLY, _NOSUID, _NODEV, _NOEXEC = 1, 2, 4, 8
_NOATIME, _STRICTATIME, _NODIRATIME, _NOSYMFOLLOW = 0x10, 0x20, 0x80, 0x200000
_ATIME = 0x70
ATTRIBUTES = {
    "ro": (0, _RDONLY),
    "rw": (_RDONLY, 0),
    "nosuid": (0, _NOSUID),
    "suid": (_NOSUID, 0),
    "noexec": (0, _NOEXEC),
    "exec": (_NOEXEC, 0),
    "noatime": (_ATIME, _NOATIME),
    "atime": (_NOATIME, 0),
    "strictatime": (_ATIME, _STRICTATIME),
    "nostrictatime": (_STRICTATIME, 0),
    "relatime": (_ATIME, 0),
    "nodiratime": (0, _NODIRATIME),
    "diratime": (_NODIRATIME, 0),
    "nosymfollow": (0, _NOSYMFOLLOW),
    **dict.fromkeys(("defaults", "nodev", "norelatime", "private", "rprivate"), (0, 0)),
}
"""The options of mount(8) that apply to any file system, with the mount attributes that each clears and sets.
"""
_MS_PRIVATE, _MS_SLAVE = 1 << 18, 1 << 19

_STAGING = b"/proc"
"""A temporary mount point. It exists in every task and is not in use during setup."""

_SUBPATH_ERRORS: dict[int | None, str] = {
    errno.ENOENT: "it does not exist; create it in the volume first",
    errno.EXDEV: "a symbolic link in it is absolute, or leads out of the volume",
}

FILES_FD = 6
"""The memfd that holds the concatenated data of the task's secrets and configs."""


def encode_mount(
    kind: str,
    source: str,
    target: str,
    *,
    read_only: bool,
    options: str = "",
    exact: bool = False,
    subpath: str = "",
) -> str:
    """Encode a `mount` field of the shim's spec.

    `exact` means that the worker has resolved and checked the source, so no symbolic link in it is followed.
    `subpath` is the part of the source that the task gets.
    """
    return _encode(kind, source, target, int(read_only), options, int(exact), subpath)


def encode_file(target: str, size: int, mode: int, uid: int, gid: int) -> str:
    return _encode(target, size, mode, uid, gid)


def _encode(*fields: str | int) -> str:
    return os.fsdecode(bencode.encode(fields))


def _decode(text: str) -> list[Any]:
    fields: list[Any] = bencode.decode(os.fsencode(text))
    return fields


class TaskMounts:
    """A task's mounts, secrets and configs: opened on the host, then attached in the task's root.

    Create this object in the host's namespaces. Network file systems need the host's network, and propagating
    mounts need the host's mount peer groups.
    """

    def __init__(self, mounts: Sequence[str], files: Sequence[str]) -> None:
        self._mounts = [Mount(*_decode(each)) for each in mounts]
        self._files = [File(*_decode(each)) for each in files]

    def open(self) -> None:
        """Open the sources of non-propagating bind mounts. Call this after turning off mount propagation."""
        for mount in self._mounts:
            mount.open()
            mount.narrow()

    def place(self, *, on_host: bool) -> None:
        make = make_on_host if on_host else make_in_image
        for mount in self._mounts:
            mount.open_device()
        for mount in sorted(self._mounts, key=lambda each: os.path.realpath(each.target)):
            mount.place(make)
        if self._files:
            place_files(self._files, FILES_FD, make)
            os.close(FILES_FD)


class Mount:
    """One mount of a task.

    `kind` is "bind", "follow" for a bind mount that receives the host's later mounts, "device" for one of the
    task's own devices, or a file system type. `options` are those of mount(8). `rest` has the `exact` and
    `subpath` of `encode_mount`.
    """

    def __init__(self, kind: str, source: str, target: str, read_only: int, options: str, *rest: Any) -> None:
        self.target = target
        self._is_exact, self._subpath, *_ = *rest, "", ""  # a worker of 0.8.0 writes no subpath
        self._kind, self._source, self._options = kind, source, options
        self._attributes = _NODEV | (_RDONLY if read_only else 0)
        self._tree = -1
        if kind != "bind":
            self.open()

    def open(self) -> None:
        """Open the source as a detached mount. Repeated calls do nothing."""
        if self._tree >= 0 or self._kind == "device":
            return
        if self._kind in ("bind", "follow"):
            self._tree = (_open_exactly if self._is_exact else _open_with_links)(self._source)
            self._attributes |= _attributes_of(self._options, 0)
        else:
            self._tree = _file_system(self._kind, self._source, self._options)
        self._is_folder = os.path.isdir(f"/proc/self/fd/{self._tree}")
        _set_attributes(self._tree, self._attributes, _MS_SLAVE if self._kind == "follow" else _MS_PRIVATE)

    def narrow(self) -> None:
        """Replace the opened source by its subpath. Before Linux 6.15, cloning needs an attached tree."""
        if not self._subpath:
            return
        try:
            found = open_beneath(self._tree, self._subpath)
        except OSError as error:
            message = f"cannot mount subpath {self._subpath} of the volume at {self.target}"
            raise OSError(
                error.errno, f"{message}: {_SUBPATH_ERRORS.get(error.errno, error.strerror)}"
            ) from None
        whole, self._is_folder = self._tree, os.path.isdir(found)
        _call(_SYS_MOVE_MOUNT, whole, b"", _AT_FDCWD, _STAGING, _MOVE_MOUNT_F_EMPTY_PATH)
        try:
            self._tree = _open_tree(found, "", _AT_EMPTY_PATH | _AT_RECURSIVE)
        finally:
            os.close(found)
            os.close(whole)
            check(libc.umount2(_STAGING, MNT_DETACH), "umount2")

    def open_device(self) -> None:
        """Open the source if it is a device. Call this in the task's root, before a mount can cover /dev."""
        if self._kind == "device":
            self._tree, self._is_folder = _open_tree(_AT_FDCWD, f"/dev/{self._source}"), False
            _set_attributes(self._tree, self._attributes & _RDONLY, _MS_PRIVATE)

    def place(self, make: Callable[[str, bool], None]) -> None:
        """Attach the mount at its target, after `make(path, is_directory)` has created the mount point."""
        make(self.target, self._is_folder)
        _move(self._tree, self.target)


class File:
    """A secret or config file, whose data is the next `size` bytes of the memfd."""

    def __init__(self, target: str, size: int, mode: int, uid: int, gid: int) -> None:
        self.target, self.size, self.mode = target, size, mode
        self.owner = uid, gid


def place_files(files: Sequence[File], memory: int, make: Callable[[str, bool], None]) -> None:
    """Copy secrets and configs from the memfd `memory` to a tmpfs, and mount each read-only at its target.

    As in Docker, a file can be executed, and its directory stays writable.
    """
    tree, offset = _file_system("tmpfs", "tmpfs", "mode=755"), 0
    for number, file in enumerate(files):
        _write(tree, str(number), file, memory, offset)
        offset += file.size
    _set_attributes(tree, _RDONLY | _NOSUID | _NODEV)
    for file, single in zip(files, _clone_files(tree, len(files)), strict=True):
        make(file.target, False)
        _move(single, file.target)
    os.close(tree)


def _clone_files(tree: int, count: int) -> list[int]:
    """Return a detached mount of each file in `tree`. Before Linux 6.15, this needs an attached tree."""
    _call(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, _STAGING, _MOVE_MOUNT_F_EMPTY_PATH)
    try:
        return [_open_tree(tree, str(number)) for number in range(count)]
    finally:
        check(libc.umount2(_STAGING, MNT_DETACH), "umount2")


def _write(folder: int, name: str, file: File, memory: int, offset: int) -> None:
    target = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=folder)
    left = file.size
    while left:
        sent = os.sendfile(target, memory, offset + file.size - left, left)
        if not sent:
            raise OSError(5, f"{file.target}: the data is truncated")
        left -= sent
    os.fchown(target, *file.owner)
    os.fchmod(target, file.mode)
    os.close(target)


def _file_system(kind: str, source: str, options: str) -> int:
    """Create a detached mount of a new file system. Raise OSError with the kernel's message, if any."""
    context, attributes = -1, _attributes_of(options, _NOSUID | _NODEV)
    try:
        context = _call(_SYS_FSOPEN, kind.encode(), 1)
        _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, b"source", os.fsencode(source), 0)
        for option in filter(None, options.split(",")):
            name, equals, value = option.partition("=")
            if equals:
                _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, name.encode(), os.fsencode(value), 0)
            elif name not in ATTRIBUTES:
                _call(_SYS_FSCONFIG, context, _FSCONFIG_SET_FLAG, name.encode(), None, 0)
        _call(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return _call(_SYS_FSMOUNT, context, 1, attributes)
    except OSError as error:
        unknown = context < 0 and error.errno == errno.ENODEV
        reason = (
            f"the node's kernel has no file system {kind}"
            if unknown
            else _kernel_message(context) or error.strerror
        )
        raise OSError(error.errno, f"cannot mount {kind} {source}: {reason}") from None
    finally:
        if context >= 0:
            os.close(context)


def _attributes_of(options: str, attributes: int) -> int:
    """Apply the generic mount options among `options` to `attributes`. The last one wins."""
    for option in options.split(","):
        cleared, added = ATTRIBUTES.get(option, (0, 0))
        attributes = attributes & ~cleared | added
    return attributes


def _kernel_message(context: int) -> str:
    """Return the last message that the kernel logged on an fsopen(2) context, or an empty string."""
    lines = []
    try:
        while context >= 0:
            lines.append(os.read(context, 1024).decode(errors="replace")[2:].strip())
    except OSError:  # no more messages
        pass
    return lines[-1] if lines else ""


def open_read_only(path: str) -> int:
    """Return a descriptor of a file on a detached, read-only mount of its own."""
    tree = _open_tree(_AT_FDCWD, path)
    _set_attributes(tree, _RDONLY | _NOSUID | _NODEV, _MS_PRIVATE)
    return tree


def open_beneath(folder: int, path: str) -> int:
    """Return an O_PATH descriptor of a path in a directory. Raise OSError (EXDEV) if it leads out of that.

    The kernel checks each step of the lookup, so a link that changes meanwhile cannot lead out either.
    """
    how = numbers(8, os.O_PATH | _O_CLOEXEC, 0, _RESOLVE_BENEATH | _RESOLVE_NO_MAGICLINKS)
    attempts = _LOOKUP_ATTEMPTS
    while True:
        try:
            return _call(_SYS_OPENAT2, folder, os.fsencode(path), how, len(how))
        except BlockingIOError:  # a link has `..`, and something was renamed or mounted during the lookup
            if not (attempts := attempts - 1):
                raise


def _open_with_links(path: str) -> int:
    return _open_tree(_AT_FDCWD, path, _AT_RECURSIVE)


def _open_exactly(path: str) -> int:
    how = numbers(8, os.O_PATH | _O_CLOEXEC, 0, _RESOLVE_NO_SYMLINKS)
    try:
        try:  # the trailing /. triggers automounts
            found = _call(_SYS_OPENAT2, _AT_FDCWD, os.fsencode(f"{path}/."), how, len(how))
        except NotADirectoryError:
            found = _call(_SYS_OPENAT2, _AT_FDCWD, os.fsencode(path), how, len(how))
    except OSError as error:
        reason = "the path was replaced by a symbolic link" if error.errno == errno.ELOOP else error.strerror
        raise OSError(error.errno, f"cannot mount {path}: {reason}") from None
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
    """Set attributes and propagation on a detached mount and all its submounts."""
    wanted = numbers(8, attributes, _ATIME if attributes & _ATIME else 0, propagation, 0)
    _call(_SYS_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH | _AT_RECURSIVE, wanted, len(wanted))


def _move(tree: int, target: str) -> None:
    """Attach a detached mount at `target`, following symbolic links: /var/run is one in most images."""
    flags = _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_SYMLINKS
    try:
        _call(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), flags)
    except OSError as error:
        raise OSError(error.errno, f"cannot mount at {target}: {error.strerror}") from None
    os.close(tree)


def make_in_image(path: str, is_folder: bool) -> None:
    """Create a missing mount point in the writable layer over an image."""
    if not os.path.exists(path):
        _make(os.path.realpath(path), is_folder)


def make_on_host(path: str, is_folder: bool) -> None:
    """Create a missing mount point for a task on the host's root. Raise OSError unless it resolves to the
    task's private /run or /tmp, as /var/run usually does.
    """
    if os.path.exists(path):
        return
    real = os.path.realpath(path)
    if not real.startswith(("/run/", "/tmp/")):  # noqa: S108 - private to the task
        raise OSError(2, f"cannot mount at {path}: no such path on the host; use a target below /run")
    _make(real, is_folder)


def _make(path: str, is_folder: bool) -> None:
    os.makedirs(path if is_folder else os.path.dirname(path), exist_ok=True)
    if not is_folder:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644))


def _call(number: int, *arguments: object) -> int:
    result: int = libc.syscall(number, *arguments)
    if result < 0:
        error = get_errno()
        raise OSError(error, os.strerror(error))
    return result
