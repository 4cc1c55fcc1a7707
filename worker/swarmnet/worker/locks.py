"""File locks that allow only one worker for each state directory and run directory."""

import fcntl
import os
from pathlib import Path

from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.config import Config


def lock(config: Config) -> list[int]:
    """Lock the worker's state and run directories, and return the descriptors that hold the locks.

    Raise FailedPrecondition if another worker holds either lock.
    """
    return [
        _lock_file(config.state_dir / "lock", "--state-dir"),
        _lock_file(config.run_dir / "worker.lock", "--run-dir"),
    ]


def _lock_file(path: Path, flag: str) -> int:
    # Read-only, so that a worker can restart on a disk that was remounted after errors.
    descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise FailedPrecondition(
            f"another swarmnet-worker is using {path.parent}",
            hint=f"Stop it first, or choose another directory with {flag}.",
        ) from None
    return descriptor
