"""Unpacks an image, in a process of its own: no layer takes the worker's time or memory.

    python -I -S -c "... unpacking.run()" LAYOUT ATTEMPT TARGET [DIGEST MEDIA_TYPE]...

ATTEMPT is a new folder beside TARGET, and becomes it once it is whole and on the disk: whatever ends this
process, or the host, there is no TARGET or a whole one. Ends with 1, and the reason on stderr, if the image
cannot be used.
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

from swarmnet.host.files import sync_folder
from swarmnet.host.libc import check, libc, syncfs
from swarmnet.worker.orchestrator.images.layers import Tree, decompressed
from swarmnet.worker.orchestrator.images.oci import open_blob

ROOT: Final = "rootfs"
"""Below TARGET."""
_MEMORY_BYTES: Final = 1 << 30
_NICE: Final = 5
"""Tasks that run already come first."""
_PR_SET_PDEATHSIG: Final = 1


def unpack(layout: Path, attempt: Path, target: Path, layers: Iterable[tuple[str, str]]) -> None:
    """ValueError or OSError for a damaged layout, a form that is not supported, or one that is too large."""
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


def confine() -> None:
    """This process ends with the worker, comes after tasks, and takes no more memory than it may."""
    check(libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL), "prctl")
    os.nice(_NICE)
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))


def run() -> NoReturn:
    os.umask(0o022)  # a layer may leave out the folders that lead to its files, which are for all users
    confine()
    layout, attempt, target, *words = sys.argv[1:]
    layers = list(zip(words[::2], words[1::2], strict=True))
    try:
        unpack(Path(layout), Path(attempt), Path(target), layers)
    except MemoryError:
        sys.exit("it takes too much memory to unpack")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    sys.exit(0)
