"""Files that only their owner can read. Short commands import this module, so it imports little."""

import os
from contextlib import suppress
from typing import BinaryIO


def create_private(path: str) -> BinaryIO:
    """Create and open a file with mode 0600. Raise FileExistsError if it exists."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))


def write_private(path: str, content: bytes) -> None:
    """Atomically replace a file with a new one of mode 0600."""
    temporary = f"{path}.{os.getpid()}.new"
    with suppress(FileNotFoundError):
        os.unlink(temporary)  # left by a killed process; other users may have it open
    try:
        with create_private(temporary) as file:
            file.write(content)
        os.replace(temporary, path)
    except BaseException:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
        raise
