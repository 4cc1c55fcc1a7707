"""How a manager knows that its Raft directory is the one that it used last, and not a copy of it.

A copy may be old: a backup, or what somebody moved to another disk. The file `anchor` holds its own birth as
the file system tells it (disk.Disk.birth), and is made anew at each start and stop. In a copy it holds that
of another file. Beside that it says since when the directory is this manager's: later than that of one which
was copied from it, or which it was copied from.

Where the file system tells no birth, or where the whole disk is put back (a virtual machine's snapshot), a
copy looks like the directory itself. Others may know better (rollback_detection.py). An only manager knows no
others: it takes its directory for a copy whenever the machine was started since.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmnet.manager.raft.storage.disk import Disk, is_full

_NAME: Final = "anchor"
_UNKNOWN: Final = "-"
_DOUBTED: Final = b"?"


def is_copy(disk: Disk, directory: Path) -> bool:
    """False also for a directory that release 0.1.0 made: it has no anchor."""
    birth, *_ = _noted(disk, directory)
    return birth not in {"", _UNKNOWN} and birth != disk.birth(directory / _NAME)


def is_after_a_boot(disk: Disk, directory: Path) -> bool:
    """Whether the machine was started since the directory was used last."""
    *_, boot = _noted(disk, directory)
    return boot not in {"", disk.boot()}


def since(disk: Disk, directory: Path) -> int:
    """When this directory, or that of which it is a copy, became the manager's: a number that grows."""
    _, began, _ = _noted(disk, directory)
    return int(began) if began.isascii() and began.isdigit() else 0


def renew(disk: Disk, directory: Path) -> None:
    """When a manager stops: what was copied while it ran is a copy also where that is put over this
    directory's own files."""
    if not (is_copy(disk, directory) or is_after_a_boot(disk, directory)):
        drop_anchor(disk, directory, since(disk, directory))


def doubt(disk: Disk, directory: Path) -> None:
    """This directory went back in time: it counts as a copy, also after a restart. That takes no room."""
    try:
        file = disk.open(directory / _NAME)
    except FileNotFoundError:
        return
    try:
        file.write(0, _DOUBTED)
        file.sync()
    finally:
        file.close()


def _noted(disk: Disk, directory: Path) -> tuple[str, str, str]:
    """The directory's birth, the start of its present use, and the machine's boot id."""
    try:
        noted = disk.read(directory / _NAME).decode(errors="replace").split("\n")
    except FileNotFoundError:
        noted = []
    birth, began, boot, *_ = [*noted, "", "", ""]
    return birth, began, boot


def drop_anchor(disk: Disk, directory: Path, began: int) -> None:
    """This directory is the manager's since then. A full disk keeps the anchor that is there."""
    path, fresh = directory / _NAME, directory / f"{_NAME}.new"
    try:
        file = disk.create(fresh)
    except OSError as error:
        if not is_full(error):
            raise
        return
    try:
        file.write(0, f"{disk.birth(fresh) or _UNKNOWN}\n{began}\n{disk.boot()}".encode())
        file.sync()
    except OSError as error:
        if not is_full(error):
            raise
        disk.remove(fresh)
        return
    finally:
        file.close()
    disk.rename(fresh, path)
    disk.sync_folder(directory)
