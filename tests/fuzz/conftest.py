from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest


@pytest.fixture
def scratch() -> Iterator[Path]:
    """Return a temporary directory on a tmpfs, where a sync in every round costs nothing."""
    with TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)
