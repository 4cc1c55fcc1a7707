"""Replacement of private files that are of use only together, such as a certificate and its key."""

import os
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from swarmnet.host.system.private_files import write_private


def replace_together(contents: Mapping[str, bytes]) -> None:
    """Replace the files at these paths: all of them or, after an error, none.

    All are written before any is renamed. A kill between the renames leaves the old ones as `*.old`.
    """
    new, old = f".{os.getpid()}.next", f".{os.getpid()}.old"
    *others, last = contents
    with ExitStack() as undo:
        for path, content in contents.items():
            undo.callback(_discard, path + new)
            write_private(path + new, content)
        for path in others:
            if os.path.isfile(path):
                os.replace(path, path + old)
                undo.callback(os.replace, path + old, path)
            os.replace(path + new, path)
            undo.callback(_discard, path)
        os.replace(last + new, last)
        undo.pop_all()
    for path in others:
        _discard(path + old)


def _discard(path: str) -> None:
    with suppress(OSError):
        os.unlink(path)
