"""A layer's compression is detected from its content."""

import gzip
import io
import tarfile
from compression import zstd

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


FRAME = zstd.compress(b"data" * 100, options={zstd.CompressionParameter.checksum_flag: 1})


def test_zstd_may_have_several_frames_and_start_with_a_skippable_one() -> None:
    skippable = b"\x50\x2a\x4d\x18\x01\0\0\0x"
    assert compression.detected(io.BytesIO(skippable + FRAME * 2)).read() == b"data" * 200


@pytest.mark.parametrize(
    "raw",
    [FRAME[:-1], FRAME[:-4] + bytes(4), FRAME + b"junk", b"\x28\xb5\x2f\xfd\x00\x90\x09\0\0x"],
    ids=["truncated", "wrong checksum", "damaged second frame", "window of 256 MiB"],
)
def test_unusable_zstd_data_is_refused(raw: bytes) -> None:
    with pytest.raises(ValueError, match="the zstd data is corrupt or truncated"):
        compression.detected(io.BytesIO(raw)).read()
