"""A few drills on plain networks. `make drills` runs all of them, also on encrypted networks."""

from pathlib import Path

import pytest
from tests.faults.drills.disasters import DRILLS


@pytest.mark.parametrize("drill", ["everything-killed", "a-copied-manager", "a-backup-on-two-hosts"])
def test_nothing_is_lost_replaced_or_run_twice(drill: str, tmp_path: Path) -> None:
    outcome = DRILLS[drill](tmp_path / "logs", encrypted=False)
    assert (outcome.lost, outcome.twice, outcome.replaced) == ([], 0, 0)
