"""Two rounds of random faults on real managers. `make chaos-raft` is the long version."""

from pathlib import Path
from typing import Final

from tests.faults.chaos.run import chaos
from tests.support.timeouts import TIMEOUT_S

SECONDS: Final = 0.0
"""Only the minimum of two rounds is run."""
SEED: Final = 3


def test_two_rounds_of_faults_cause_no_lost_write_or_stale_read(tmp_path: Path) -> None:
    figures = chaos(SECONDS, SEED, 3, tmp_path, TIMEOUT_S)
    assert figures["violations"] == []
    assert figures["rounds"] == 2
    assert figures["faults"] > 0
    assert figures["operations"]["ok"] > figures["keys"] > 0
