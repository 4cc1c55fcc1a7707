"""The soak's plans and figures, without a lab."""

import pytest
from tests.explore import plan as plans
from tests.explore.driver.failure import Failure
from tests.explore.model.state import Setup
from tests.faults.soak import figures
from tests.faults.soak.fixed_plans import OPENING


@pytest.mark.parametrize(("managers", "spared"), [(1, "m1 manager|w4 worker"), (3, "m3 manager|w5 worker")])
def test_plan_has_the_opening_and_spares_two_daemons(managers, spared):
    setup = Setup(managers, worker_count=5, soak=True)
    lines = tuple(line for seed in (1, 2) for line in plans.draw(seed, setup, 25, OPENING).lines)
    ended = {line.partition(" ")[2] for line in lines if line.startswith(("kill", "stop"))}
    assert lines[: len(OPENING)] == OPENING
    assert len(ended) > 2
    assert ended.isdisjoint(spared.split("|"))


def test_every_failure_counts_in_one_figure():
    counts = figures.of_failures([Failure("commands_succeed", ""), Failure("a_later_invariant", "")])
    assert {name: count for name, count in counts.items() if count} == {
        "commands that failed": 1,
        "other invariants broken": 1,
    }
