"""Tests of the log rotation options."""

from __future__ import annotations

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.log_options import rotation


@pytest.mark.parametrize("files", ["0", "1001", "-1", "x", "0001000000000"])
def test_max_file_out_of_range_is_rejected(files: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-file"):
        rotation(types.LogDriver(options={"max-file": files}))


@pytest.mark.parametrize(
    ("size", "kept"), [("10m", 10_000_000), ("1.5k", 1500), ("2GB", 2 * 10**9), ("7", 7)]
)
def test_max_size_uses_powers_of_1000(size: str, kept: int) -> None:
    assert rotation(types.LogDriver(options={"max-size": size})).size_bytes == kept


@pytest.mark.parametrize("size", ["0", "-1", "much", "9999999p"])
def test_invalid_max_size_is_rejected(size: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-size"):
        rotation(types.LogDriver(options={"max-size": size}))
