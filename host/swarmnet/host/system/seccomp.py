"""Seccomp BPF filters for this machine's architecture, compiled with libseccomp for prctl(2).

The library knows the system call numbers of each architecture and builds an efficient lookup. Compiling takes
about 20 ms, so callers should cache filters that they use often.
"""

import ctypes
import errno
import os
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

from swarmnet.host.system.libc import libc, memfd_create

if TYPE_CHECKING:
    from collections.abc import Iterable

_LIBRARY: Final = "libseccomp.so.2"
_ALLOW: Final = 0x7FFF0000
_ERRNO: Final = 0x00050000
_BAD_ARCHITECTURE: Final = 2
_OPTIMIZE: Final = 8
_BINARY_TREE: Final = 2
_COMPAT_ARCHITECTURE: Final = {0xC000003E: 0x40000003, 0xC00000B7: 0x40000028}
"""x86-64 runs programs for i386, and aarch64 those for arm."""
_ARM_PRIVATE: Final = range(0xF0001, 0xF0007)
"""32-bit ARM's calls outside its table, from breakpoint to get_tls. Every C library starts with set_tls."""
EQUAL, GREATER, MASKED_EQUAL = 4, 6, 7


class Condition(ctypes.Structure):
    """A test of one system call argument. For MASKED_EQUAL, `first` is the mask, `second` the value."""

    _fields_ = (
        ("argument", ctypes.c_uint),
        ("comparison", ctypes.c_int),
        ("first", ctypes.c_uint64),
        ("second", ctypes.c_uint64),
    )


class Rule(NamedTuple):
    call: str
    error: int = 0
    """The errno that the call fails with; 0 allows the call."""
    condition: Condition | None = None


def calls(newest: int) -> set[str]:
    """Return the names of the system calls that libseccomp knows, up to `newest` and ARM's private ones."""
    library = _load()
    names = set()
    for architecture in _architectures(library):
        for number in (*range(newest + 1), *_ARM_PRIVATE):
            if name := library.seccomp_syscall_resolve_num_arch(architecture, number):
                names.add(ctypes.string_at(name).decode())
                libc.free(ctypes.c_void_p(name))
    return names


def compile_filter(rules: Iterable[Rule]) -> bytes:
    """Compile the rules to a BPF filter in which unlisted calls fail with ENOSYS. May raise OSError."""
    default_action = _ERRNO | errno.ENOSYS
    library = _load()
    context = ctypes.c_void_p(library.seccomp_init(default_action))
    try:
        _check(library.seccomp_attr_set(context, _BAD_ARCHITECTURE, default_action))
        _check(library.seccomp_attr_set(context, _OPTIMIZE, _BINARY_TREE))
        for architecture in _architectures(library)[1:]:
            _check(library.seccomp_arch_add(context, architecture))
        for call, error, condition in rules:
            action = _ERRNO | error if error else _ALLOW
            number = library.seccomp_syscall_resolve_name(call.encode())
            conditions = () if condition is None else (ctypes.byref(condition),)
            count = len(conditions)
            _check(library.seccomp_rule_add_array(context, action, number, count, *(conditions or (None,))))
        return _exported(library, context)
    finally:
        library.seccomp_release(context)


def _exported(library: ctypes.CDLL, context: ctypes.c_void_p) -> bytes:
    memory = memfd_create("filter")
    try:
        _check(library.seccomp_export_bpf(context, memory))
        return os.pread(memory, os.fstat(memory).st_size, 0)
    finally:
        os.close(memory)


def is_installed() -> bool:
    try:
        _load()
    except FileNotFoundError:
        return False
    return True


@cache
def _load() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(_LIBRARY)
    except OSError:
        raise FileNotFoundError(
            errno.ENOENT, f"{_LIBRARY} is missing on this node: install Debian's package libseccomp2"
        ) from None
    library.seccomp_init.restype = ctypes.c_void_p
    library.seccomp_arch_native.restype = ctypes.c_uint32
    library.seccomp_syscall_resolve_num_arch.restype = ctypes.c_void_p
    return library


def _architectures(library: ctypes.CDLL) -> tuple[int, ...]:
    native: int = library.seccomp_arch_native()
    return (native, _COMPAT_ARCHITECTURE[native]) if native in _COMPAT_ARCHITECTURE else (native,)


def _check(result: int) -> None:
    """Raise OSError if a libseccomp function returned a negative error number."""
    if result < 0:
        raise OSError(-result, f"libseccomp cannot build the system call filter: {os.strerror(-result)}")
