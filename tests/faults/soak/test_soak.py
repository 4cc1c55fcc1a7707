"""The shortest soak: its fixed plans, and one round of a second cycle. `make soak` is the long run."""

import json
from pathlib import Path
from typing import Final

import pytest
from tests.explore.driver import requests
from tests.explore.model.state import Setup
from tests.faults.soak.experiment import FIGURES, REPORTS
from tests.faults.soak.run import begin
from tests.faults.soak.viewers import ANSWERED, VIEWED

SEED: Final = 490


@pytest.mark.timeout(900)
def test_short_soak_loses_no_node_task_or_command(tmp_path: Path) -> None:
    status = begin(0, SEED, Setup(managers=3, heartbeat_s=10, soak=True), tmp_path).wait()
    assert (status, (tmp_path / REPORTS).read_text()) == (0, "")
    figures = [json.loads(each) for each in (tmp_path / FIGURES).read_text().splitlines()]
    assert {each["case"] for each in figures if each["max"]} >= {
        "services made",
        "things removed",
        "clients killed",
        "disks filled",
        "workers restarted without managers",
        "memory of m3 after the second cycle",
        requests.ANSWERED,
        ANSWERED,
        VIEWED,
    }
