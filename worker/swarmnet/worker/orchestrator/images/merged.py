"""A reader of stacked layers that sees what overlayfs would show, without mounting them
(https://docs.kernel.org/filesystems/overlayfs.html).
"""

import os
import stat
from pathlib import Path
from typing import Final

from swarmnet.worker.orchestrator.images.oci import resolve_in_root
from swarmnet.worker.orchestrator.sandbox.layer_stack import layers_of

ATTRIBUTES: Final = "trusted.overlay."
"""The prefix of overlayfs's own extended attributes."""

Entry = tuple[Path, ...]
"""The paths behind one name in an image, highest first: none if missing, several only for a directory."""


def resolve(root: Path, name: str) -> Path:
    """Follow an image's symbolic links, and return a path under `root` for `entry_at`.

    Raise ValueError for a link loop.
    """
    return resolve_in_root(root, name, lambda path: next(iter(entry_at(root, path)), None))


def entry_at(root: Path, path: Path) -> Entry:
    """Look up a path under `root` in all the image's layers, without following symbolic links."""
    entry = tuple(map(Path, layers_of(str(root))))
    for name in path.relative_to(root).parts:
        entry = _child(entry, name) if entry and (entry[0] == root or not entry[0].is_symlink()) else ()
    return entry


def file_at(root: Path, name: str) -> Path | None:
    """Return the regular file that `name` leads to in an image, or None."""
    entry = entry_at(root, resolve(root, name))
    return entry[0] if entry and entry[0].is_file() else None


def children(folder: Entry) -> list[Entry]:
    names = {name for each in folder for name in os.listdir(each)}
    return [entry for name in names if (entry := _child(folder, name))]


def _child(folder: Entry, name: str) -> Entry:
    found: list[Path] = []
    for path in (each / name for each in folder):
        try:
            mode = path.lstat().st_mode
        except FileNotFoundError, NotADirectoryError:
            continue
        if stat.S_ISDIR(mode) or not (found or stat.S_ISCHR(mode)):  # a character device is a whiteout
            found.append(path)
        if not stat.S_ISDIR(mode) or is_opaque(path):
            break
    return tuple(found)


def is_opaque(folder: Path) -> bool:
    """Report whether a directory hides those of the same name in lower layers."""
    try:
        return os.getxattr(folder, f"{ATTRIBUTES}opaque") == b"y"
    except OSError:
        return False
