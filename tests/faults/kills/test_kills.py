"""A short run of data path kills. `make kills` is the long run."""

import json
from itertools import islice, pairwise
from pathlib import Path

import pytest
from tests.faults.kills.run import kills
from tests.faults.kills.steps import generate_steps

from swarmnet.core.network.keys.epochs import Role

KILLS = 12


@pytest.mark.kernel
def test_killed_data_path_loses_no_datagrams_and_leaks_nothing(tmp_path: Path) -> None:
    figures = [json.loads(each) for each in kills(tmp_path, KILLS, seed=3)]
    assert [each for each in figures if each["ok"] is False] == []
    seen = {each["case"]: each["max"] for each in figures}
    assert seen["kills"] == KILLS
    assert seen["datagrams sent"] > 0


def test_generated_steps_rotate_keys_in_a_lossless_order() -> None:
    """Each step differs from the previous one, and sends only with an epoch that the previous one had."""
    sequence = list(islice(generate_steps(), 30))
    for before, after in pairwise(sequence):
        sending = {number for number, role in after.live if role is Role.CURRENT}
        assert sending <= {number for number, _ in before.live}
        assert before != after
