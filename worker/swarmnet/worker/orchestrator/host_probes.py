"""Blocking probes of what every task's start needs. No image or spec has a part in them."""

import errno
import os
import subprocess
import tempfile
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.host.system import disk, stalls
from swarmnet.worker.orchestrator.process.programs import program

_START_BYTES: Final = 256 << 10
_START_INODES: Final = disk.KEPT_INODES // 2
"""More than one start needs, and less than an image must leave."""
_RECOVERY_FACTOR: Final = 4
"""The hysteresis: a host with a fault needs this multiple of both."""
_TRIAL_S: Final = 10.0
_EXHAUSTED: Final = {
    errno.EAGAIN: "processes",
    errno.ENOMEM: "memory",
    errno.EMFILE: "file descriptors",
    errno.ENFILE: "file descriptors",
}


class Cause(Enum):
    SPACE = auto()
    INODES = auto()
    STALL = auto()
    WRITES = auto()
    PROCESSES = auto()


class Fault(NamedTuple):
    """Why no task can start. The texts have no changing figures, because the managers store each change."""

    cause: Cause
    reason: str
    remedy: str
    spares_processes: bool = False


def fault_of(error: OSError, folder: Path) -> Fault:
    """Return the fault that a probe's error in `folder` stands for."""
    if lacking := _EXHAUSTED.get(error.errno or 0):
        remedy = "Stop the program that uses them up, or raise the limit of the host or of swarmnet-worker."
        return Fault(Cause.PROCESSES, f"the worker has run out of {lacking}", remedy)
    if disk.is_full(error):
        cause = Cause.INODES if isinstance(error, disk.NoInodes) else Cause.SPACE
    else:
        cause = Cause.STALL if isinstance(error, stalls.Stalled) else Cause.WRITES
    return Fault(cause, *disk.diagnose(error, folder))


def fault_of_engine_root(error: OSError, folder: Path) -> Fault:
    """Return the fault that a probe's error in an engine's data root stands for."""
    fault = fault_of(error, folder)
    fault = fault._replace(spares_processes=fault.cause is not Cause.PROCESSES)
    if fault.cause in (Cause.SPACE, Cause.INODES):
        return fault._replace(remedy=f"{fault.remedy} It is Docker's data root: see `docker system df`.")
    return fault


def is_engine_root(folder: Path) -> bool:
    """Report whether the path leads this worker to the engine's files. In a container it may not."""
    try:
        return (folder / "containers").is_dir()
    except PermissionError:
        return False


def probe_state_directory(folder: Path, *, writes: bool, recovering: bool) -> None:
    """Raise OSError if a task's files could not be created. Without `writes`, a healthy disk does no I/O."""
    # Even for a missing name, this fails on a read-only file system and waits on a frozen one.
    (folder / ".probe").unlink(missing_ok=True)
    factor, room, inodes = _RECOVERY_FACTOR if recovering else 1, disk.room(folder), disk.inodes(folder)
    if inodes.total and inodes.free < min(factor * _START_INODES, inodes.total // 2):
        raise disk.NoInodes
    needed_bytes = min(factor * _START_BYTES, room.low_bytes)
    is_short = room.free_bytes < needed_bytes  # only a write shows whether root's reserve is used up too
    if writes or is_short:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(os.urandom(needed_bytes if is_short else 4096))  # zeros might be compressed
            file.flush()
            os.fdatasync(file.fileno())


def probe_run_directory(folder: Path) -> None:
    """Raise OSError if a sandbox's mount point, an empty file, could not be created."""
    disk.require_inode(folder)
    tempfile.TemporaryFile(dir=folder).close()


def try_launch() -> Fault | None:
    """Run launch_trial.py, and return its failure. A slow or killed trial proves nothing."""
    command = program("swarmnet.worker.orchestrator.launch_trial")
    try:
        ran = subprocess.run(command, capture_output=True, timeout=_TRIAL_S, env={}, check=False)
    except subprocess.TimeoutExpired:
        return None
    except OSError as error:
        said = f"cannot run {command[0]}: {error.strerror}"
    else:
        if ran.returncode <= 0:
            return None
        said = ran.stderr.decode(errors="replace").strip().rpartition("\n")[2][:200]
    remedy = "Check the host's limits and the worker's privileges. If a file is missing, reinstall swarmnet."
    return Fault(Cause.PROCESSES, f"no process starts ({said})", remedy)
