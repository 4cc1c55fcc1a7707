"""Detection of a Raft directory that is a copy, such as a restored backup, and so may be outdated.

The file `anchor` contains its own inode number and creation time (`Disk.birth`), and is recreated at each
start and stop. In a copy these do not match the file. The anchor also records when the manager adopted the
directory, which orders a directory and its copies.

A copy is undetectable if the file system has no creation times, or if the whole disk was restored from a VM
snapshot. Peers may detect that (rollback_detection.py). A sole manager has no peers, so it treats its
directory as a copy after every reboot.
"""

from pathlib import Path
from typing import Final

from swarmnet.manager.raft.storage.disk import Disk, is_full

_NAME: Final = "anchor"
_UNKNOWN: Final = "-"
_INVALID: Final = b"?"


def is_copy(disk: Disk, directory: Path) -> bool:
    """Report whether the Raft directory is a copy, such as a restored backup. False without an anchor."""
    birth, *_ = _read_anchor(disk, directory)
    return birth not in {"", _UNKNOWN} and birth != disk.birth(directory / _NAME)


def has_rebooted(disk: Disk, directory: Path) -> bool:
    """Report whether the machine has rebooted since the directory was last used."""
    *_, boot_id = _read_anchor(disk, directory)
    return boot_id not in {"", disk.boot_id()}


def since(disk: Disk, directory: Path) -> int:
    """Return the Raft directory's generation, which grows each time a manager adopts it or a copy of it."""
    _, began, _ = _read_anchor(disk, directory)
    return int(began) if began.isascii() and began.isdigit() else 0


def renew(disk: Disk, directory: Path) -> None:
    """Recreate the Raft directory's copy-detection file at shutdown, unless the directory may be a copy.

    A copy taken while the manager ran is then detected even if it is written over the original files.
    """
    if not (is_copy(disk, directory) or has_rebooted(disk, directory)):
        write_anchor(disk, directory, since(disk, directory))


def invalidate(disk: Disk, directory: Path) -> None:
    """Durably mark the Raft directory as an outdated copy. Writing in place works on a full disk."""
    try:
        file = disk.open(directory / _NAME)
    except FileNotFoundError:
        return
    try:
        file.write(0, _INVALID)
        file.sync()
    finally:
        file.close()


def _read_anchor(disk: Disk, directory: Path) -> tuple[str, str, str]:
    """Return the copy-detection file's fields: its identity, the directory's generation and the boot ID."""
    try:
        fields = disk.read(directory / _NAME).decode(errors="replace").split("\n")
    except FileNotFoundError:
        fields = []
    birth, began, boot_id, *_ = [*fields, "", "", ""]
    return birth, began, boot_id


def write_anchor(disk: Disk, directory: Path, began: int) -> None:
    """Replace the Raft directory's copy-detection file, with generation `began`, unless the disk is full."""
    path, temporary = directory / _NAME, directory / f"{_NAME}.new"
    try:
        file = disk.create(temporary)
    except OSError as error:
        if not is_full(error):
            raise
        return
    try:
        file.write(0, f"{disk.birth(temporary) or _UNKNOWN}\n{began}\n{disk.boot_id()}".encode())
        file.sync()
    except OSError as error:
        if not is_full(error):
            raise
        disk.remove(temporary)
        return
    finally:
        file.close()
    disk.rename(temporary, path)
    disk.sync_folder(directory)
