"""How a daemon's memory gives away nothing but what is in use in it, and is little more than that.

Secrets pass through bytes objects, protobuf's arenas, gRPC's and netlink's buffers, whose memory nobody wipes
when it is freed. glibc can do it, in every library at once, but only from the start of a process (mallopt(3),
M_PERTURB; its thread caches would be left out, so they are off), and Python's own allocator has to leave its
work to it. Elsewhere than on glibc this does nothing.

The stack is wiped by nobody. When a function of a library is called for the first time, ld.so puts the
registers there to look for it (LD_BIND_NOW lets it look before the program starts), and with them what was
copied last. hkdf.py sees to the keys that are derived.
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from typing import Final

from swarmnet.host.libc import libc

_WIPING: Final[Mapping[str, str]] = {
    "GLIBC_TUNABLES": "glibc.malloc.perturb=165:glibc.malloc.tcache_count=0",
    "PYTHONMALLOC": "malloc",
    "LD_BIND_NOW": "1",
}
_SET_DUMPABLE: Final = 4
"""linux/prctl.h"""
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8
"""malloc.h"""
_HEAP: Final = {_ARENA_MAX: 1, _MMAP_THRESHOLD: 1 << 20, _TRIM_THRESHOLD: 2 << 20}


def wiping_environment(environment: Mapping[str, str]) -> dict[str, str] | None:
    """The environment of a process that wipes what it frees; None if this one is."""
    if all(environment.get(name) == value for name, value in _WIPING.items()):
        return None
    return {**environment, **_WIPING}


def keep_heap_small() -> None:
    """Called before there are threads. glibc would give each of them a heap that stays as large as it ever
    was, and after one large block it would take ever larger ones from there."""
    if (mallopt := getattr(libc, "mallopt", None)) is not None:
        for setting, value in _HEAP.items():
            mallopt(setting, value)


def trim_heap() -> None:
    """Gives the kernel the free pages in the middle of the heap."""
    if (trim := getattr(libc, "malloc_trim", None)) is not None:
        trim(0)


def dump_no_core() -> None:
    """Should this process crash, its memory is not written to a disk. What it starts is as it would be."""
    if ctypes.CDLL(None, use_errno=True).prctl(_SET_DUMPABLE, 0, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "core dumps of this process cannot be switched off")
