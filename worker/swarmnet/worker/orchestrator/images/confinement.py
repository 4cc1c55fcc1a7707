"""A temporary `chroot`, in which the kernel keeps every path and link inside one directory."""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.machinery import BuiltinImporter
from pathlib import Path


@contextmanager
def confined_to(root: Path) -> Iterator[None]:
    """Make `root` the root directory of the whole process for the block. Raise OSError if that is denied.

    Its files are untrusted, so no module file is imported. The block must not start a program or a thread,
    look up a user or a host, or use a descriptor of a directory outside.
    """
    with ExitStack() as undo:
        host_root, workdir = (_open_folder(each, undo) for each in ("/", "."))
        undo.callback(setattr, sys, "meta_path", sys.meta_path)
        sys.meta_path = [BuiltinImporter]
        try:
            os.chroot(root)
        except PermissionError as error:
            raise PermissionError(
                error.errno, "unpacking needs the capability SYS_CHROOT: grant it to the worker"
            ) from None
        undo.callback(_leave, host_root, workdir)
        os.chdir("/")
        yield


def _open_folder(path: str, undo: ExitStack) -> int:
    descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY)
    undo.callback(os.close, descriptor)
    return descriptor


def _leave(host_root: int, workdir: int) -> None:
    os.fchdir(host_root)
    os.chroot(".")
    os.fchdir(workdir)
