"""The subprocess that unpacks an image, so that no layer can use up the worker's time or memory.

      python -I -S -c "... unpacking.run()" LAYOUT ATTEMPT TARGET [DIGEST MEDIA_TYPE]...

ATTEMPT is a new directory next to TARGET, and is renamed to TARGET once it is complete and synced. After any
crash, TARGET is therefore either absent or complete. If the image is unusable, the process exits with 1 and
writes the reason to stderr.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import tarfile
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NoReturn

from swarmnet.host.system.files import sync_folder
from swarmnet.host.system.libc import check, libc, syncfs
from swarmnet.worker.orchestrator.images.layers import Tree, decompressed
from swarmnet.worker.orchestrator.images.oci import open_blob

ROOT: Final = "rootfs"
"""The name of the root file system's directory inside TARGET."""
_MEMORY_BYTES: Final = 1 << 30
_NICE: Final = 5
"""The niceness of image subprocesses, which gives running tasks priority."""
_PR_SET_PDEATHSIG: Final = 1


def unpack(layout: Path, attempt: Path, target: Path, layers: Iterable[tuple[str, str]]) -> None:
    """Unpack the layers into `attempt`, sync it and rename it to `target`.

    Raise ValueError or OSError if the image is corrupt, unsupported or too large.
    """
    root = attempt / ROOT
    root.mkdir(parents=True)
    tree = Tree(root)
    for digest, media_type in layers:
        try:
            with open_blob(layout, digest) as blob:
                tree.apply(decompressed(blob, media_type))
        except (tarfile.TarError, zlib.error, EOFError, OverflowError) as error:
            raise ValueError(f"a layer cannot be read: {error}") from error
    tree.finish()
    descriptor = os.open(attempt, os.O_RDONLY | os.O_DIRECTORY)
    try:
        syncfs(descriptor)
    finally:
        os.close(descriptor)
    attempt.rename(target)
    sync_folder(target.parent)


def limit_process() -> None:
    """Lower this process's priority, limit its memory, and make it die with the worker."""
    check(libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL), "prctl")
    os.nice(_NICE)
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))


def run() -> NoReturn:
    os.umask(0o022)  # parent directories that a layer omits must be readable by all users
    limit_process()
    layout, attempt, target, *words = sys.argv[1:]
    layers = list(zip(words[::2], words[1::2], strict=True))
    try:
        unpack(Path(layout), Path(attempt), Path(target), layers)
    except MemoryError:
        sys.exit("unpacking the image needs too much memory")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    sys.exit(0)
