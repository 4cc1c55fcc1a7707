"""bpf(2), as far as we need it: programs that look at packets, loaded into the kernel (linux/bpf.h)."""

from __future__ import annotations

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
"""What a program is for."""
_LOAD_ATTRIBUTES: Final = struct.Struct("=IIQQIIQII")


def call(command: int, attributes: bytes) -> tuple[int, bytes]:
    """What it returns, and the attributes as the kernel leaves them. OSError."""
    if (number := _SYSCALL.get(platform.machine())) is None:
        raise OSError(errno.ENOSYS, f"no bpf(2) known for {platform.machine()}")
    asked = ctypes.create_string_buffer(attributes, len(attributes))
    return check(libc.syscall(number, command, asked, len(attributes)), "bpf(2)"), asked.raw


def load(program: bytes, kind: int = _CLASSIFIER) -> int:
    """A descriptor; what the program is attached to keeps it as well. OSError if the kernel refuses it."""
    code, license_ = (ctypes.create_string_buffer(each) for each in (program, b""))
    places = ctypes.addressof(code), ctypes.addressof(license_)
    count = len(program) // INSTRUCTION.size
    return call(_LOAD, _LOAD_ATTRIBUTES.pack(kind, count, *places, 0, 0, 0, 0, 0))[0]


@lru_cache(maxsize=256)
def tag(program: bytes) -> bytes:
    """The tag by which the kernel lists the program; empty if it refuses the program."""
    try:
        descriptor = load(program)
    except OSError:
        return b""
    try:
        info = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
    finally:
        os.close(descriptor)
    return next(bytes.fromhex(line.split()[1]) for line in info.splitlines() if line.startswith("prog_tag"))
