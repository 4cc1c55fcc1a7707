"""The replacement of directories in the image store, which either happens completely or is undone."""

import errno
import os
import secrets
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from swarmnet.host.system.libc import check, libc

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


class Replacement:
    """Moves images into `store`, and pushes the reverse of each move onto `undo`.

    `replaced` lists the previous images, under hidden names that no sweep deletes.
    """

    def __init__(self, store: Path, undo: ExitStack) -> None:
        self._store, self._undo = store, undo
        self.replaced: list[Path] = []

    def install(self, layout: Path, target: Path) -> None:
        """Move `layout` to `target`. Where the file system can exchange them, `target` is never missing."""
        if not os.path.lexists(target):
            self._rename(layout, target)
            return
        try:
            _exchange(layout, target)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOSYS):  # NFS has no exchange
                raise
            self.set_aside(target)
            self._rename(layout, target)
        else:
            self._undo.callback(_exchange, layout, target)
            self.set_aside(layout)

    def set_aside(self, folder: Path) -> None:
        self._rename(folder, aside := self._store / f".replaced-{secrets.token_hex(8)}")
        self.replaced.append(aside)

    def _rename(self, source: Path, target: Path) -> None:
        source.rename(target)
        self._undo.callback(target.rename, source)


def _exchange(one: Path, other: Path) -> None:
    result = libc.renameat2(_AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE)
    check(result, f"cannot replace {other}")
