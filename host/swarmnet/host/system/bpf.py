"""A minimal wrapper of bpf(2) that loads eBPF programs into the kernel (linux/bpf.h)."""

import ctypes
import errno
import os
import platform
import struct
from functools import lru_cache
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.ebpf import INSTRUCTION
from swarmnet.host.system.libc import check, libc

_SYSCALL: Final = {"x86_64": 321, "aarch64": 280}
_LOAD: Final = 5
_CLASSIFIER: Final = 3
FOR_DEVICES: Final = 15
"""The program types BPF_PROG_TYPE_SCHED_CLS and BPF_PROG_TYPE_CGROUP_DEVICE."""
_LOAD_ATTRIBUTES: Final = struct.Struct("=IIQQIIQII20xI")


def call(command: int, attributes: bytes) -> tuple[int, bytes]:
    """Call bpf(2). Return its result and the attributes as updated by the kernel. May raise OSError."""
    if (number := _SYSCALL.get(platform.machine())) is None:
        raise OSError(errno.ENOSYS, f"no bpf(2) known for {platform.machine()}")
    buffer = ctypes.create_string_buffer(attributes, len(attributes))
    return check(libc.syscall(number, command, buffer, len(attributes)), "bpf(2)"), buffer.raw


def load(program: bytes, kind: int = _CLASSIFIER, attach_type: int = 0) -> int:
    """Load an eBPF program and return its descriptor. Raise OSError if the kernel rejects it.

    Once attached, the program stays loaded after the descriptor is closed.
    """
    code, license_ = (ctypes.create_string_buffer(each) for each in (program, b""))
    addresses = ctypes.addressof(code), ctypes.addressof(license_)
    count = len(program) // INSTRUCTION.size
    return call(_LOAD, _LOAD_ATTRIBUTES.pack(kind, count, *addresses, 0, 0, 0, 0, 0, attach_type))[0]


@lru_cache(maxsize=256)
def tag(program: bytes) -> bytes:
    """Return the kernel's tag (hash) of an eBPF program, or b"" if the kernel rejects the program."""
    try:
        descriptor = load(program)
    except OSError:
        return b""
    try:
        info = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
    finally:
        os.close(descriptor)
    return next(bytes.fromhex(line.split()[1]) for line in info.splitlines() if line.startswith("prog_tag"))
