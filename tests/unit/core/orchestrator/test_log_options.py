"""How much of a log is kept: only numbers that say what they seem to say."""

from __future__ import annotations

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.log_options import rotation


@pytest.mark.parametrize("files", ["0", "1001", "-1", "x", "0001000000000"])
def test_a_number_of_files_is_in_its_range(files: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-file"):
        rotation(types.LogDriver(options={"max-file": files}))


@pytest.mark.parametrize(
    ("size", "kept"), [("10m", 10_000_000), ("1.5k", 1500), ("2GB", 2 * 10**9), ("7", 7)]
)
def test_a_size_is_in_powers_of_1000(size: str, kept: int) -> None:
    assert rotation(types.LogDriver(options={"max-size": size})).size_bytes == kept


@pytest.mark.parametrize("size", ["0", "-1", "much", "9999999p"])
def test_a_size_that_is_none_is_refused(size: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-size"):
        rotation(types.LogDriver(options={"max-size": size}))
