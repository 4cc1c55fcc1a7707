"""A few minutes of the explorer. `make explore` is the long run."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.explore import plan as plans
from tests.explore.plan import Plan
from tests.explore.run import play, setup_for

pytestmark = [pytest.mark.explore, pytest.mark.timeout(1800)]

KNOWN_FAULTS = """lab
network create ingress --ingress --opt=encrypted=false
network create n1 --internal
service create sa --network=name=n1 --replicas=2 --allow-from=sb:tcp
service update sa --publish-add=published=8080,protocol=tcp,target=80,mode=ingress,{defaults}
service create sb --network=name=n1
service update sb --publish-add=published=8081,protocol=tcp,target=80,mode=host,{defaults}
check
network update n1 --policy=enforce
""".format(defaults="client-address=default,from=any,host-ip=any")


def patient_setup(managers, esp):
    """Return a setup in which a slow machine marks no worker down."""
    return replace(setup_for(managers=managers, esp=esp), heartbeat_s=20)


@pytest.mark.parametrize(("seed", "managers", "esp", "rounds"), [(1, 1, True, 4), (2, 3, False, 7)])
def test_random_actions_and_faults_break_no_invariant(tmp_path, seed, managers, esp, rounds):
    outcome = play(plans.draw(seed, patient_setup(managers, esp), rounds), tmp_path)
    assert not outcome.faults, f"replay with: make explore REPLAY={tmp_path}/plan.txt"
    assert outcome.counts["rounds"] == rounds
    assert outcome.counts["faults"] > 0
    assert outcome.counts["open connections"] > 0
    assert (outcome.counts["ESP packets"] > 0) == esp


def test_each_known_fault_still_occurs(tmp_path):
    """Fails when a fault of invariants/known.py is fixed, or when the explorer stops noticing faults."""
    outcome = play(replace(Plan.parse(KNOWN_FAULTS), setup=patient_setup(1, esp=False)), tmp_path)
    assert not outcome.faults
    assert len({each.known for each in outcome.failures}) == 3
