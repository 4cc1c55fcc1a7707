"""The temporary files of uploads and pulls in the image store, and their removal.

Several workers may share a store. Each holds a shared lock on it while it writes, so whoever gets the
exclusive lock knows that this host's temporary directories are abandoned.
"""

import asyncio
import fcntl
import os
import secrets
import shutil
import time
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from swarmnet.host.system.files import make_folder
from swarmnet.worker.system.threads import Threads

BLOBS: Final = ".blobs"
"""The directory in the store that holds the downloads of unfinished pulls."""
_PREFIX: Final = ".loading-"
_OWN_PREFIX: Final = f"{_PREFIX}{zlib.crc32(os.fsencode(os.uname().nodename)):08x}-"
_ABANDONED_S: Final = 3600.0
"""The age at which another host's directory counts as abandoned. NFS does not share locks on directories."""
_RETRY_S: Final = 0.05


def temporary_folder(store: Path) -> Path:
    """Return a new path in the store for an unfinished upload or pull. Use it only while `writing`."""
    return store / f"{_OWN_PREFIX}{secrets.token_hex(8)}"


@asynccontextmanager
async def writing(store: Path, threads: Threads) -> AsyncIterator[None]:
    """Create the store if needed, and protect its temporary files from `remove_abandoned`."""
    await threads.run(make_folder, store)
    descriptor = os.open(store, os.O_RDONLY | os.O_DIRECTORY)
    try:
        while not _try_lock(descriptor, fcntl.LOCK_SH):  # noqa: ASYNC110 - another process may hold it
            await asyncio.sleep(_RETRY_S)
        yield
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def remove_abandoned(store: Path, blobs_before_s: float = 0.0) -> int:
    """Delete abandoned directories, and downloads that are in an image or older than `blobs_before_s`.

    Do nothing during an upload or pull. Return the number of deletions. This blocks.
    """
    if not store.is_dir():
        return 0
    count = 0
    descriptor = os.open(store, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not _try_lock(descriptor, fcntl.LOCK_EX):
            return 0
        for folder in store.glob(f"{_PREFIX}*"):
            with suppress(FileNotFoundError):  # its worker has just removed it
                if folder.name.startswith(_OWN_PREFIX) or folder.stat().st_mtime + _ABANDONED_S < time.time():
                    shutil.rmtree(folder, ignore_errors=True)
                    count += 1
        for blob in store.glob(f"{BLOBS}/*"):
            with suppress(FileNotFoundError):
                if (status := blob.stat()).st_nlink > 1 or status.st_mtime < blobs_before_s:
                    blob.unlink()
                    count += 1
    finally:
        os.close(descriptor)
    return count
