"""Two rounds of random faults on real managers; `make chaos-raft` is the long one."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.chaos.run import chaos
from tests.timeouts import TIMEOUT_S

SECONDS: Final = 0.0
"""After two rounds no other one begins."""
SEED: Final = 3


def test_two_rounds_of_faults_lose_nothing_and_show_nobody_anything_stale(tmp_path: Path) -> None:
    figures = chaos(SECONDS, SEED, 3, tmp_path, TIMEOUT_S)
    assert figures["violations"] == []
    assert figures["rounds"] == 2
    assert figures["faults"] > 0
    assert figures["operations"]["ok"] > figures["keys"] > 0
