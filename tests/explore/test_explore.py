"""A few minutes of the explorer. `make explore` is the long run."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.explore import plan as plans
from tests.explore.run import play, setup_for

pytestmark = [pytest.mark.explore, pytest.mark.timeout(1800)]


def patient_setup(managers, esp):
    """Return a setup in which a slow machine marks no worker down."""
    return replace(setup_for(managers=managers, esp=esp), heartbeat_s=20)


# These plans have no `silent`, which takes a minute here. The second has a reboot, a volume and a job.
@pytest.mark.parametrize(("seed", "managers", "esp", "rounds"), [(266, 1, True, 3), (1954, 3, False, 4)])
def test_random_actions_and_faults_break_no_invariant(tmp_path, seed, managers, esp, rounds):
    outcome = play(plans.draw(seed, patient_setup(managers, esp), rounds), tmp_path)
    assert not outcome.failures, f"replay with: make explore REPLAY={tmp_path}/plan.txt"
    assert outcome.counts["rounds"] == rounds
    assert outcome.counts["faults"] > 0
    assert outcome.counts["open connections"] > 0
    assert (outcome.counts["ESP packets"] > 0) == esp
