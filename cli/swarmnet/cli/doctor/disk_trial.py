"""Measures a disk in a subprocess, because a process with a thread on a stalled disk cannot exit."""

import errno
import json
import select
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from swarmnet.host.runtime.interpreter import PYTHON
from swarmnet.host.system import disk, stalls


class Measured(NamedTuple):
    folder: str
    sync_s: float
    room: disk.DiskSpace
    inodes: disk.Inodes


def measure(folder: Path) -> Measured:
    """Measure the disk of `folder`, or of its nearest existing parent. Raise OSError, such as Stalled."""
    child = subprocess.Popen(
        (*PYTHON, "-P", "-m", __name__, str(folder)),
        bufsize=0,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # a stuck child must not keep the command's own pipes open
    )
    assert child.stdout is not None
    clock, found = stalls.StallClock(child.pid), {}
    with child.stdout as output:
        while clock.stuck_s < stalls.STALL_TIMEOUT_S:
            if not select.select([output], [], [], stalls.SAMPLE_S)[0]:
                clock.sample()
            elif line := output.readline():
                found.update(json.loads(line))
                clock.device = found.get("device", 0)
            else:
                break
        else:
            child.kill()
            raise stalls.Stalled(folder)
    if status := child.wait():
        raise OSError(errno.ECHILD, f"the trial ended with status {status}")
    if "error" in found:
        raise disk.NoInodes if found["no_inodes"] else OSError(*found["error"])
    return Measured(
        found["folder"], found["sync_s"], disk.DiskSpace(*found["room"]), disk.Inodes(*found["inodes"])
    )


def _send(**fields: object) -> None:
    sys.stdout.write(f"{json.dumps(fields)}\n")
    sys.stdout.flush()


def _main(folder: Path) -> None:
    try:
        while not folder.exists():
            folder = folder.parent
        _send(folder=str(folder), device=folder.stat().st_dev)
        _send(sync_s=disk.measure_sync_s(folder), room=disk.room(folder), inodes=disk.inodes(folder))
    except OSError as error:
        _send(error=(error.errno, error.strerror), no_inodes=isinstance(error, disk.NoInodes))


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
