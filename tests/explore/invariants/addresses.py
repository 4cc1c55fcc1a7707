"""Invariants of fixed addresses. No fault lets another endpoint have one, or an old task take it back."""

from collections.abc import Iterator

from tests.explore.invariants.bystanders import _clock
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.handovers import Handovers, misassignments


def fixed_addresses_stay_with_their_service(evidence: Evidence) -> Iterator[str]:
    """Each of the service's tasks has the address, and no other task, virtual IP or container ever does."""
    yield from dict.fromkeys(misassignments(evidence.round, evidence.observer.take_sightings()))


def fixed_addresses_reach_the_current_task(evidence: Evidence) -> Iterator[str]:
    handovers = Handovers(evidence.round)
    for result, mistake in handovers.mistakes(each.result() for each in evidence.rulings()):
        yield f"{_clock(result.sent)} {result.target}: {mistake}"
    evidence.counts["answers after a fixed address moved"] += handovers.answered_by_successors
