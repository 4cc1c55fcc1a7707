"""Atomic, durable file updates: after a crash or power loss a file has its old or its new content."""

import os
from pathlib import Path


def replace_file(path: Path, data: bytes, *, durable: bool = True) -> None:
    """Atomically create or replace a file, with mode 0600.

    If `durable`, sync the file and its directories, so that the new content survives a power loss. Otherwise
    the old content may reappear after one.
    """
    temporary = _temporary_of(path)
    if durable:
        make_folder(path.parent)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        if durable:
            file.flush()
            os.fsync(file.fileno())
    temporary.replace(path)
    if durable:
        sync_folder(path.parent)


def remove_file(path: Path) -> None:
    """Delete a file if it exists, and the copy that an interrupted `replace_file` may have left."""
    for each in (path, _temporary_of(path)):
        each.unlink(missing_ok=True)


def _temporary_of(path: Path) -> Path:
    return path.with_name(path.name + ".new")


def make_folder(path: Path) -> None:
    """Durably create a directory and its missing parents, with mode 0700."""
    if not path.is_dir():
        make_folder(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Sync a directory, so that created, renamed and removed entries survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
