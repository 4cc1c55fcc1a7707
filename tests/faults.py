"""Faults of a lab's hosts. The chaos, hitless and soak runs each decide when to inject which."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.lab import Host, Lab

_LARGEST_DISK_BYTES: Final = 128 * 1024 * 1024


@contextmanager
def killed(lab: Lab, *hosts: Host) -> Iterator[None]:
    """Kill the hosts' daemons, and start them afterwards. A daemon is up once its socket exists again."""
    for host in hosts:
        lab.kill(host.name)
        lab.socket(host).unlink(missing_ok=True)
    try:
        yield
    finally:
        for host in hosts:
            lab.start(host.name)


@contextmanager
def suspended(lab: Lab, host: Host) -> Iterator[None]:
    """Stop the host's daemon with SIGSTOP, and continue it afterwards."""
    lab.pause(host.name)
    try:
        yield
    finally:
        lab.resume(host.name)


@contextmanager
def disconnected(lab: Lab, host: Host) -> Iterator[None]:
    """Drop all packets of the host, so that connections to it time out and are not refused."""
    lab.disconnect(host.name)
    try:
        yield
    finally:
        lab.connect(host.name)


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
