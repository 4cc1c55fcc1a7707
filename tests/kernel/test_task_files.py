"""A task's files in Debian's kernel, which makes no mount of one file of a tree that is mounted nowhere."""

from __future__ import annotations

import pytest
from tests.unit.worker.orchestrator.process.test_executor import BLOBS, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types

__all__ = ["bench", "namespace"]


@pytest.mark.kernel
async def test_a_file_by_itself(bench: Bench) -> None:
    config = types.FileReference(id="c", name="site", target="/run/site.conf")
    bench.start("cat", config.target, blobs=BLOBS, configs=[config])
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "config\n"
