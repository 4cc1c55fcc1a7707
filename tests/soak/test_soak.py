"""Half a minute of churn and faults. `make soak` is the long run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest
from tests.soak.experiment import FIGURES
from tests.soak.faults import DISKS_FILLED, WITHOUT_MANAGERS
from tests.soak.journal import Check
from tests.soak.run import begin
from tests.soak.viewers import ANSWERED, VIEWED

SECONDS: Final = 30.0
SEED: Final = 490


@pytest.mark.timeout(600)
def test_short_soak_loses_no_node_task_or_command(tmp_path: Path) -> None:
    begin(SECONDS, SEED, 3, 3, tmp_path).wait()
    figures = [json.loads(each) for each in (tmp_path / FIGURES).read_text().splitlines()]
    counts = {each["case"]: each["max"] for each in figures}
    assert counts["services made"] > 0
    assert counts["start-first updates under requests"] > 0
    assert counts["requests answered in start-first updates"] > 0
    assert counts[ANSWERED] > 0
    assert counts[VIEWED] > 0
    assert counts[DISKS_FILLED] > 0
    assert counts[WITHOUT_MANAGERS] > 0
    assert [counts[each] for each in (Check.DOWN, Check.REPLACED, Check.BYSTANDER, Check.COMMAND)] == [
        0,
        0,
        0,
        0,
    ]
