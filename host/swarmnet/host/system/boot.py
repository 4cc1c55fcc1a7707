"""The identity of the current boot, and the file systems that end with it."""

import os
from pathlib import Path
from typing import Final
from uuid import UUID

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> bytes:
    return UUID(BOOT_ID.read_text().strip()).bytes


def is_in_memory(path: Path) -> bool:
    """Report whether an existing file or directory is on a tmpfs or ramfs."""
    number = path.stat().st_dev
    device = b"%d:%d" % (os.major(number), os.minor(number))
    mounts = (line.split(b" ") for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n") if line)
    return any(each[2] == device and each[each.index(b"-") + 1] in (b"tmpfs", b"ramfs") for each in mounts)
