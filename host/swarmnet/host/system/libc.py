"""C library calls that Python lacks, or that only some Python builds have.

A Python built against an old C library, such as conda-forge's, lacks `os.memfd_create`, `os.pidfd_open`,
`signal.pidfd_send_signal` and the `setsid` option of `os.posix_spawn` on any kernel.

Every task's shim imports this module, so it imports little. `ctypes` creates some forty types on import,
which adds a third to the interpreter's start-up time; only the functions that need it import it.
"""

import os
import sys
from _ctypes import FUNCFLAG_CDECL, FUNCFLAG_USE_ERRNO, CFuncPtr, _SimpleCData, dlopen, get_errno

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ctypes
    from collections.abc import Sequence
    from pathlib import Path
    from typing import Any

CLONE_NEWNS, CLONE_NEWCGROUP, CLONE_NEWUTS = 0x20000, 0x2000000, 0x4000000
CLONE_NEWIPC, CLONE_NEWPID, CLONE_NEWNET = 0x8000000, 0x20000000, 0x40000000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000
MNT_DETACH = 2
"""The umount2(2) flag for a lazy unmount, which works on a busy mount."""
_PR_SET_PDEATHSIG, _SIGKILL = 1, 9
_RB_POWER_OFF = 0x4321FEDC
_MFD_CLOEXEC = 1
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_SYS_CLONE3 = 435
_SYS_CLOSE_RANGE = 436
"""System call numbers, equal on all architectures. glibc wraps only some of them, and only since 2.36."""
_CLONE_PARENT = 0x8000
_CLONE_ARGUMENTS = 8
"""The number of 64-bit fields in struct clone_args. The flags come first."""
_AT_FDCWD = -100
_STATX_INO, _STATX_BTIME = 0x100, 0x800
_STATX_BYTES = 256
_POSIX_SPAWN_SETSID = 0x80
_POSIX_SPAWN_SETSIGDEF = 0x04
_RESERVED_SIGNALS = (0b11 << 31).to_bytes(128, "little")
"""The sigset_t of 32 and 33. glibc would leave them ignored in a spawned program, and so in every task."""
_OPAQUE_BYTES = 1024
"""An upper bound on the sizes of posix_spawnattr_t and posix_spawn_file_actions_t."""


class _Int(_SimpleCData):  # type: ignore[type-arg]  # not generic at run time
    _type_ = "i"


class _Text(_SimpleCData):  # type: ignore[type-arg]
    _type_ = "z"


class _Function(CFuncPtr):
    _flags_ = FUNCFLAG_CDECL | FUNCFLAG_USE_ERRNO
    _restype_ = _Int


class _Library:
    """A lightweight `ctypes.CDLL(None, use_errno=True)`: its attributes are C library functions."""

    def __init__(self) -> None:
        self._handle = dlopen(None, 0)  # type: ignore[arg-type]  # None: the main program

    def __getattr__(self, name: str) -> Any:
        function = _Function((name, self))  # type: ignore[arg-type]  # only `_handle` is used
        setattr(self, name, function)
        return function


libc = _Library()


def numbers(size_bytes: int, *values: int) -> bytes:
    """Pack integers of `size_bytes` each into a read-only C array."""
    mask = (1 << 8 * size_bytes) - 1
    return b"".join((each & mask).to_bytes(size_bytes, sys.byteorder) for each in values)


def pointer(text: bytes) -> bytes:
    """Return the address of `text`, packed for a C struct. It is valid as long as `text` exists."""
    return bytes(_Text(text))


def check(result: int, what: str) -> int:
    """Return a C function's result. If it is negative, raise OSError from errno, prefixed with `what`."""
    if result < 0:
        errno = get_errno()
        raise OSError(errno, f"{what}: {os.strerror(errno)}")
    return result


def unshare(flags: int) -> None:
    """Move this thread (for CLONE_NEWPID, its future children) into new namespaces."""
    check(libc.unshare(flags), "unshare")


def setns(path: Path | str, kind: int) -> None:
    """Move this thread into the namespace at `path`. `kind` is its CLONE_NEW… flag."""
    descriptor = os.open(path, os.O_NONBLOCK | os.O_RDONLY | os.O_CLOEXEC)
    try:
        check(libc.setns(descriptor, kind), f"setns {path}")
    finally:
        os.close(descriptor)


def mount(source: Path | str, target: Path | str, kind: str = "", flags: int = 0, options: str = "") -> None:
    names = os.fsencode(source), os.fsencode(target), kind.encode() or None
    check(libc.mount(*names, flags, os.fsencode(options) or None), f"mount on {target}")


def die_with_parent() -> None:
    """Have the kernel send SIGKILL to this process when its parent thread exits."""
    check(libc.prctl(_PR_SET_PDEATHSIG, _SIGKILL, 0, 0, 0), "prctl")


def power_off() -> None:
    """Power off the machine immediately. Only for the init process of a virtual machine."""
    check(libc.reboot(_RB_POWER_OFF), "reboot")


def memfd_create(name: str) -> int:
    """Create an anonymous in-memory file and return its close-on-exec descriptor."""
    return check(libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC), "memfd_create")


def close_from(first: int) -> None:
    """Close all descriptors from `first` on. A Python built for an old glibc would try every number."""
    if libc.syscall(_SYS_CLOSE_RANGE, first, 0x7FFFFFFF, 0) < 0:  # before Linux 5.9
        os.closerange(first, os.sysconf("SC_OPEN_MAX"))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. May raise ProcessLookupError."""
    return check(libc.syscall(_SYS_PIDFD_OPEN, pid, 0), "pidfd_open")


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a pidfd. Raise ProcessLookupError if it has exited."""
    check(libc.syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0), "pidfd_send_signal")


def fork_sibling() -> int:
    """Fork, making the new process a child of this process's parent. The caller must be single-threaded."""
    arguments = numbers(8, _CLONE_PARENT, *(0,) * (_CLONE_ARGUMENTS - 1))
    return check(libc.syscall(_SYS_CLONE3, arguments, len(arguments)), "clone3")


def syncfs(descriptor: int) -> None:
    """Flush the whole file system that contains the open file to disk."""
    check(libc.syncfs(descriptor), "syncfs")


def birth(path: str) -> str:
    """Return a file's inode number and creation time (statx(2)), which distinguish it from any copy.

    Return an empty string if the creation time is unavailable.
    """
    import ctypes

    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    try:
        call = libc.statx
    except AttributeError:  # a C library from before 2018
        return ""
    check(call(_AT_FDCWD, os.fsencode(path), 0, _STATX_INO | _STATX_BTIME, buffer), path)
    answer = buffer.raw
    known = int.from_bytes(answer[0:4], sys.byteorder)
    inode, seconds = (int.from_bytes(answer[at : at + 8], sys.byteorder) for at in (32, 80))
    nanoseconds = int.from_bytes(answer[88:92], sys.byteorder)
    return f"{inode} {seconds}.{nanoseconds:09}" if known & _STATX_BTIME else ""


def spawn(command: Sequence[str], actions: Sequence[tuple[Any, ...]]) -> int:
    """Start a program by path, in a new session and with an empty environment, and return its pid.

    `actions` are file actions as for `os.posix_spawn`. Raise OSError if the program cannot be started.
    """
    import ctypes

    attributes, files = (ctypes.create_string_buffer(_OPAQUE_BYTES) for _ in range(2))
    arguments = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command))
    pid, path = ctypes.c_int(), os.fsencode(command[0])
    _check_errno(libc.posix_spawnattr_init(attributes), path)
    _check_errno(libc.posix_spawn_file_actions_init(files), path)
    try:
        _check_errno(
            libc.posix_spawnattr_setflags(attributes, _POSIX_SPAWN_SETSID | _POSIX_SPAWN_SETSIGDEF), path
        )
        _check_errno(libc.posix_spawnattr_setsigdefault(attributes, _RESERVED_SIGNALS), path)
        for action in actions:
            _check_errno(_add_file_action(files, *action), path)
        empty_environment = (ctypes.c_char_p * 1)()
        _check_errno(
            libc.posix_spawn(ctypes.byref(pid), path, files, attributes, arguments, empty_environment), path
        )
    finally:
        libc.posix_spawn_file_actions_destroy(files)
        libc.posix_spawnattr_destroy(attributes)
    return pid.value


def _add_file_action(files: ctypes.Array[ctypes.c_char], kind: int, descriptor: int, *more: Any) -> int:
    if kind == os.POSIX_SPAWN_OPEN:
        path, flags, mode = more
        added: int = libc.posix_spawn_file_actions_addopen(files, descriptor, os.fsencode(path), flags, mode)
    elif kind == os.POSIX_SPAWN_DUP2:
        added = libc.posix_spawn_file_actions_adddup2(files, descriptor, *more)
    else:
        added = libc.posix_spawn_file_actions_addclose(files, descriptor)
    return added


def _check_errno(errno: int, path: bytes) -> None:
    """Raise OSError if a posix_spawn function returned a non-zero error number."""
    if errno:
        raise OSError(errno, os.strerror(errno), os.fsdecode(path))
