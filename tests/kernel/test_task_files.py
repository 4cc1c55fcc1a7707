"""Task file mounts on Debian's kernel, which cannot bind-mount a single file from a detached tree."""

import pytest
from tests.unit.worker.orchestrator.process.test_executor import BLOBS, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types

__all__ = ["bench", "namespace"]


@pytest.mark.kernel
async def test_single_config_file_is_mounted(bench: Bench) -> None:
    config = types.FileReference(id="c", name="site", target="/run/site.conf")
    bench.start("cat", config.target, blobs=BLOBS, configs=[config])
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config\n"
