"""What a task has of inotify counts as its own in this kernel, too."""

from __future__ import annotations

import pytest
from tests.unit.worker.orchestrator.process.test_executor import Bench, bench, namespace
from tests.unit.worker.orchestrator.sandbox.test_inotify_instances import check_inotify_is_per_task

__all__ = ["bench", "namespace"]
pytestmark = pytest.mark.kernel


async def test_a_task_that_takes_all_takes_its_own(bench: Bench) -> None:
    await check_inotify_is_per_task(bench)
