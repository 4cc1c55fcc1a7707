"""Deletion of directory trees that never reaches into a file system that someone has mounted there."""

import errno
import os
import shutil
import subprocess
from collections import Counter
from contextlib import suppress
from pathlib import Path

from swarmnet.core.errors import InUse
from swarmnet.host.system import disk
from swarmnet.worker.orchestrator.process.private import mount_table, unescape_path


def mount_in(folder: Path) -> Path | None:
    """Return a mount point at or beneath `folder`, or None. A symbolic link has none."""
    real = os.path.join(os.path.realpath(folder.parent), folder.name)
    # Every task's end comes here, so only the lines that may name the folder are parsed.
    lines = (line for line in mount_table() if real in line or "\\" in line)
    points = (unescape_path(line.split(" ")[4]) for line in lines if " - nsfs " not in line)
    return next((each for each in points if f"{each}/".startswith(f"{real}/")), None)


def check_unmounted(folder: Path, what: str) -> None:
    """Raise InUse if a file system is mounted at or beneath `folder`, which holds `what`."""
    if point := mount_in(folder):
        raise InUse(f"{what} is in use: a file system is mounted at {point}", hint="Unmount it first.")


def remove_tree(folder: Path) -> None:
    """Delete a directory if it exists. If it has a mount point, delete nothing and raise OSError."""
    if not folder.exists():
        return
    if point := mount_in(folder):
        raise OSError(errno.EBUSY, "a file system is mounted there", str(point))
    try:
        shutil.rmtree(folder)
    except RecursionError:  # a task nested its directories too deeply for Python
        if subprocess.run(["rm", "-rf", "--", folder], check=False).returncode:
            raise OSError(f"cannot remove {folder}") from None


def sweep_tree(folder: Path) -> None:
    """Delete as much of a discarded directory as possible, unless it has a mount point."""
    with suppress(OSError):
        if not mount_in(folder):
            shutil.rmtree(folder, ignore_errors=True)


def rename_unless_full(folder: Path, target: Path) -> bool:
    """Rename a directory, or return False if the disk has no room even for the new name."""
    try:
        folder.rename(target)
    except OSError as error:
        if not disk.is_full(error):
            raise
        return False
    return True


def reclaimable_bytes(folder: Path) -> int:
    """Return the size of the files that `sweep_tree` would free: those without a hard link elsewhere."""
    size, links = 0, Counter[int]()
    with suppress(OSError, RecursionError):
        for parent, _, names in () if mount_in(folder) else os.walk(folder):
            for status in (os.lstat(f"{parent}/{name}") for name in names):
                links[status.st_ino] += 1
                if links[status.st_ino] == status.st_nlink:
                    size += status.st_size
                    del links[status.st_ino]
    return size
