"""The cgroup v2 device filter, a BPF program of type BPF_PROG_TYPE_CGROUP_DEVICE (linux/bpf.h)."""

import os
import struct
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.ebpf import (
    AND,
    CONTEXT,
    EQUAL,
    EXIT,
    GO_TO,
    OTHER,
    RESULT,
    SET,
    WORD,
    Line,
    Step,
    assemble,
)
from swarmnet.host.system import bpf

_ATTACH: Final = 8
_TO_DEVICES: Final = 6
_ATTACH_ATTRIBUTES: Final = struct.Struct("=IIII")
_KIND, _MAJOR, _MINOR = 2, 3, 4
"""The registers that hold the device's type, major number and minor number."""
_KIND_BITS: Final = 0xFFFF
_CHARACTER: Final = 2


def attach(group: Path, allowed: Mapping[int, Collection[int]]) -> None:
    """Replace the cgroup's device filter with one that allows only the given character devices.

    `allowed` maps major numbers to minor numbers; an empty collection allows all minors. Raise OSError if the
    kernel lacks support or denies the call.
    """
    program = bpf.load(assemble(_lines(allowed)), bpf.FOR_DEVICES)
    folder = os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        bpf.call(_ATTACH, _ATTACH_ATTRIBUTES.pack(folder, program, _TO_DEVICES, 0))
    finally:
        os.close(folder)
        os.close(program)


def _lines(allowed: Mapping[int, Collection[int]]) -> Iterator[Line]:
    for place, register in enumerate((_KIND, _MAJOR, _MINOR)):
        yield Step(WORD, register, CONTEXT, 4 * place)
    yield Step(AND, _KIND, value=_KIND_BITS)
    yield Step(OTHER, _KIND, at="refuse", value=_CHARACTER)
    for major, minors in allowed.items():
        yield Step(OTHER, _MAJOR, at=f"not {major}", value=major)
        for minor in minors:
            yield Step(EQUAL, _MINOR, at="allow", value=minor)
        yield Step(GO_TO, at="refuse" if minors else "allow")
        yield f"not {major}"
    yield "refuse"
    yield from (Step(SET, RESULT), Step(EXIT))
    yield "allow"
    yield from (Step(SET, RESULT, value=1), Step(EXIT))
