"""A task's inotify usage counts against its own limit on the test kernel too."""

from __future__ import annotations

import pytest
from tests.unit.worker.orchestrator.process.test_executor import Bench, bench, namespace
from tests.unit.worker.orchestrator.sandbox.test_inotify_instances import check_inotify_is_per_task

__all__ = ["bench", "namespace"]
pytestmark = pytest.mark.kernel


async def test_task_that_exhausts_inotify_does_not_affect_the_host(bench: Bench) -> None:
    await check_inotify_is_per_task(bench)
