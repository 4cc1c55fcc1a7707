"""An advisory lock on a directory, for clients on any operating system."""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def try_lock(folder: str) -> Iterator[bool]:
    """Try to lock a directory for the block, and yield whether that succeeded."""
    with ExitStack() as release:
        yield _acquire(folder, release)


if sys.platform == "win32":
    import msvcrt

    def _acquire(folder: str, release: ExitStack) -> bool:
        # Windows locks only bytes of a file.
        descriptor = os.open(os.path.join(folder, ".lock"), os.O_RDWR | os.O_CREAT, 0o600)
        release.callback(os.close, descriptor)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
        release.callback(msvcrt.locking, descriptor, msvcrt.LK_UNLCK, 1)
        return True

else:
    import fcntl

    def _acquire(folder: str, release: ExitStack) -> bool:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        release.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True
