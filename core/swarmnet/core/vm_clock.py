"""Parser for the Linux vmclock page (linux/vmclock-abi.h), through which a hypervisor reports that the VM was
restored from a snapshot. A live migration or a pause does not count as a restore.
"""

import struct
from typing import Final, NamedTuple

_MAGIC: Final = b"VCLK"
_LAYOUT: Final = struct.Struct("<4sI16xQ72xQ")
"""The page's magic, its size, flags, and the VM's generation."""
PAGE_BYTES: Final = _LAYOUT.size
"""The number of bytes of the page that the parser needs."""
_HAS_GENERATION: Final = 1 << 8
_NOTIFIES: Final = 1 << 9


class VmClock(NamedTuple):
    """The contents of a vmclock page.

    `generation` changes each time the VM is restored from a snapshot. If `notifies` is set, the device
    becomes readable when the page changes.
    """

    generation: int
    notifies: bool


def read_page(page: bytes) -> VmClock | None:
    """Parse a vmclock page. Return None if it is invalid or has no generation counter."""
    if len(page) < PAGE_BYTES:
        return None
    magic, size, flags, generation = _LAYOUT.unpack_from(page)
    if magic != _MAGIC or size < PAGE_BYTES or not flags & _HAS_GENERATION:
        return None
    return VmClock(generation, bool(flags & _NOTIFIES))
