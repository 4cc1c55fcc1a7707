"""Fixtures shared by the data path tests."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.kernel.hosts import Lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with closing(Lab(tmp_path)) as lab:
        yield lab
