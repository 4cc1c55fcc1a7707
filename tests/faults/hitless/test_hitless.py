"""A short run of key rotations under traffic, some under faults. `make hitless` is the long run."""

import json
from pathlib import Path
from typing import Final

import pytest
from tests.faults.hitless.run import FIGURES, hitless

ROTATIONS: Final = 8
FAULTY: Final = 2
SEED: Final = 5
"""With this seed, the leader and a worker are killed first."""
WORKERS: Final = 3


@pytest.mark.kernel
@pytest.mark.timeout(900)
def test_rotations_lose_no_datagrams_unless_senders_switch_first(tmp_path: Path) -> None:
    status = hitless(ROTATIONS, FAULTY, SEED, WORKERS, tmp_path, kernel="host", scale="short")
    figures = [json.loads(each) for each in (tmp_path / FIGURES).read_text().splitlines()]
    assert [each for each in figures if each["ok"] is False] == []
    assert status == 0
    seen = {each["case"]: each["max"] for each in figures}
    assert seen["rotations of networks"] >= ROTATIONS
    assert seen["rotations under faults"] >= FAULTY
    assert seen["datagrams sent in rotations"] > 0
    assert seen["daemons killed: rotating under faults"] > 0
    assert seen["control packets lost: rotating under faults"] > 0
    assert seen["datagrams lost in rotations"] == 0
    assert seen["datagrams lost in rotations under faults"] == 0
    assert seen["plaintext packets on the underlay"] == 0
    assert seen["datagrams lost with senders first"] > 0
