"""Finds the process task or volume that uses most of the state directory's disk."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory

_FEWEST_FILES: Final = 64


def describe_largest(state_dir: Path, *, by_files: bool) -> str:
    """Name the largest task or volume, or return "" if all are tiny. Blocks while it visits every file.

    The size is rounded down to a power of two, so that the text rarely changes.
    """
    sizes = []
    with suppress(OSError):
        device = state_dir.stat().st_dev
        for folder in (*state_dir.glob("tasks/*"), *state_dir.glob("volumes/[!.]*")):
            files = _files_in(folder, device)
            sizes.append((sum(1 if by_files else 512 * each.st_blocks for each in files), folder))
    size, folder = max(sizes, default=(0, state_dir))
    if size < (_FEWEST_FILES if by_files else 1 << 20):
        return ""
    size = 1 << size.bit_length() - 1
    amount = f"{size} files" if by_files else f"{size >> 30} GiB" if size >> 30 else f"{size >> 20} MiB"
    if folder.parent.name == "volumes":
        return f"volume {folder.name}, with at least {amount}"
    name = ".".join(filter(None, (TaskDirectory(folder).saved_spec().claim.name, folder.name)))
    return f"task {name}, with at least {amount}"


def _files_in(top: Path, device: int) -> Iterator[os.stat_result]:
    """Yield the files below `top`, without following links or entering other file systems."""
    folders = [str(top)]
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:  # tasks delete files meanwhile
            for entry in entries:
                with suppress(OSError):
                    if (status := entry.stat(follow_symlinks=False)).st_dev == device:
                        yield status
                        if stat.S_ISDIR(status.st_mode):
                            folders.append(entry.path)
