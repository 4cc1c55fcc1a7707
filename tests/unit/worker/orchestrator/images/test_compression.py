"""A layer's compression is detected from its content."""

import gzip
import io
import tarfile

import pytest
from tests.unit.image_layouts import file, packed

from swarmnet.worker.orchestrator.images import compression


@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize("names", [[], ["a"]])
def test_plain_compressed_and_empty_layers_are_archives(names: list[str], compress: bool) -> None:
    raw = packed([file(each) for each in names]) if names else b""
    blob = io.BytesIO(gzip.compress(raw) if compress else raw)
    with tarfile.open(fileobj=compression.detected(blob), mode="r|") as archive:
        assert archive.getnames() == names


def test_zstd_may_start_with_a_skippable_frame() -> None:
    assert compression.kind_of(b"\x50\x2a\x4d\x18") == "zstd"
