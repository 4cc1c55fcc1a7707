"""Temporary directories that are cleaned up at the next start if their process was killed."""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_LOCK: Final = ".lock"


def parent() -> Path:
    """Return the temporary directory, or /tmp if a lab would hide it with its own /run or /dev."""
    path = Path(tempfile.gettempdir()).resolve()
    return Path("/tmp") if path.is_relative_to("/run") or path.is_relative_to("/dev") else path  # noqa: S108


@contextmanager
def folder(prefix: str) -> Generator[Path]:
    """Yield a new private directory and remove it afterwards. First remove abandoned ones with the prefix."""
    _sweep(prefix)
    path = Path(tempfile.mkdtemp(prefix=prefix, dir=parent()))
    lock = os.open(path / _LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        os.close(lock)


def _sweep(prefix: str) -> None:
    """Remove directories whose lock is no longer held. One without a lock file is still being created."""
    for path in parent().glob(f"{prefix}*"):
        try:
            lock = os.open(path / _LOCK, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError, NotADirectoryError, PermissionError:  # the last: another user's
            continue
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        else:
            shutil.rmtree(path, ignore_errors=True)
        finally:
            os.close(lock)
