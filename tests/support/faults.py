"""Disk faults of a lab's hosts. `swarmnet.lab` has the faults of daemons and of the network."""

import errno
import os
from pathlib import Path
from typing import Final

from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.lab import Host, Lab

_LARGEST_DISK_BYTES: Final = 128 * 1024 * 1024


def move_to_own_disk(lab: Lab, host: Host, size_bytes: int) -> None:
    """Move the state directory to a tmpfs. The host's daemon must be stopped, and have no tasks."""
    script = f"mount -t tmpfs -o size={size_bytes},mode=700 disk /mnt; cp -a {STATE_DIR}/. /mnt"
    lab.run(host.name, ["sh", "-ec", f"{script}; mount --move /mnt {STATE_DIR}"]).check_returncode()


def state_disk(host: Host) -> Path:
    """Return the host's state directory, as seen from the lab's own shell."""
    return Path(f"/proc/{host.pid}/root{STATE_DIR}")


def fill_disk(host: Host) -> None:
    """Allocate all free space, although the daemon may be allocating too. A second call does nothing."""
    disk = state_disk(host)
    space = os.statvfs(disk)
    assert space.f_blocks * space.f_frsize <= _LARGEST_DISK_BYTES, f"{host.name} has no disk of its own"
    if (filler := disk / "filler").exists():
        return
    with filler.open("wb") as file:
        while free_bytes := os.statvfs(disk).f_bavail * space.f_frsize:
            try:
                os.posix_fallocate(file.fileno(), 0, 512 * filler.stat().st_blocks + free_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise


def free_disk(host: Host) -> None:
    """Undo `fill_disk`, if it was called."""
    (state_disk(host) / "filler").unlink(missing_ok=True)
